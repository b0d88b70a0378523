teson_folder(controller CONTROL PARTS admin control replay resolve session storage takeover telemetry
    DEPENDS teson_hosts teson_checkpoint teson_weights teson_report teson_plan teson_quorum
    PRIVATE Boost::headers nlohmann_json::nlohmann_json)
teson_unity_group(second resolve/*.cpp takeover/*.cpp telemetry/*.cpp)
teson_unity_group(main */*_test.cpp)
if(TARGET teson_controller_test)
  target_compile_definitions(teson_controller_test PRIVATE TESON_SOURCE_DIR="${PROJECT_SOURCE_DIR}")
endif()
