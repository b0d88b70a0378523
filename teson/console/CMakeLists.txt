teson_folder(console CONTROL DEPENDS teson_base PRIVATE PkgConfig::UTF8PROC)
