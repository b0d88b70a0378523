teson_folder(plan CONTROL DEPENDS teson_job teson_quorum PRIVATE nlohmann_json::nlohmann_json)
if(TARGET teson_plan_test)
  target_compile_definitions(teson_plan_test PRIVATE TESON_SOURCE_DIR="${PROJECT_SOURCE_DIR}")
endif()
