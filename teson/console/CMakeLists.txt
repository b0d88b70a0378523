teson_folder(console CONTROL DEPENDS teson_base)
