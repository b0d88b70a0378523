teson_folder(reliability DEPENDS teson_job PRIVATE nlohmann_json::nlohmann_json)
teson_unity_group(second counters.cpp)
