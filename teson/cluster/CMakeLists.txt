teson_folder(cluster PARTS control hosts launchers monitor replay resolve telemetry torchrun
    DEPENDS teson_reliability teson_data teson_checkpoint teson_weights teson_report teson_console teson_job teson_plan teson_quorum teson_actor
    PRIVATE nlohmann_json::nlohmann_json)
teson_unity_group(control control/*.cpp admin_client.cpp)
teson_unity_group(hosts hosts/*.cpp telemetry/*.cpp)
teson_unity_group(launchers launchers/*.cpp)
teson_unity_group(replay replay/*.cpp)
teson_unity_group(resolve resolve/*.cpp)
teson_unity_group(torchrun torchrun/*.cpp)
teson_unity_group(copies hosts/folder_copies.cpp launchers/kubernetes.cpp)
teson_unity_group(main */*_test.cpp)
