teson_folder(cluster CONTROL PARTS control hosts launchers monitor replay resolve takeover telemetry torchrun
    DEPENDS teson_reliability teson_data teson_checkpoint teson_weights teson_report teson_console teson_job teson_plan teson_quorum teson_actor
    PRIVATE nlohmann_json::nlohmann_json)
teson_unity_group(second hosts/*.cpp resolve/*.cpp takeover/*.cpp telemetry/*.cpp)
teson_unity_group(torchrun torchrun/*.cpp)
teson_unity_group(main hosts/folder_copies.cpp */*_test.cpp)
if(TARGET teson_cluster_test)
  target_compile_definitions(teson_cluster_test PRIVATE TESON_SOURCE_DIR="${PROJECT_SOURCE_DIR}")
endif()
