teson_folder(base DEPENDS OpenSSL::Crypto PkgConfig::XXHASH fmt::fmt Threads::Threads PRIVATE Boost::headers spdlog::spdlog nlohmann_json::nlohmann_json)
