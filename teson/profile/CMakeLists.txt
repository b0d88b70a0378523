teson_folder(profile DEPENDS teson_base)
