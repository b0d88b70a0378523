teson_folder(quorum DEPENDS teson_net)
