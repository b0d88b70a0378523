teson_folder(job CONTROL DEPENDS teson_console teson_actor teson_profile PRIVATE ${TESON_TOML} nlohmann_json::nlohmann_json)
if(TARGET teson_job_test)
  target_compile_definitions(teson_job_test PRIVATE TESON_SOURCE_DIR="${PROJECT_SOURCE_DIR}")
endif()
