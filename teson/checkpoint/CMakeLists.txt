# Bytes and files only: no libtorch.
teson_folder(checkpoint DEPENDS teson_net teson_data PRIVATE nlohmann_json::nlohmann_json)
