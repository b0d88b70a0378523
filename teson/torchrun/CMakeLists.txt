teson_folder(torchrun CONTROL DEPENDS teson_controller PRIVATE nlohmann_json::nlohmann_json)
if(TARGET teson_torchrun_test)
  target_compile_definitions(teson_torchrun_test PRIVATE TESON_SOURCE_DIR="${PROJECT_SOURCE_DIR}")
endif()
