teson_folder(cluster DEPENDS teson_reliability teson_data teson_checkpoint teson_weights teson_report teson_console teson_job teson_plan teson_quorum teson_actor PRIVATE nlohmann_json::nlohmann_json)
teson_unity_group(second controller*.cpp admin_client.cpp slurm.cpp)
teson_unity_group(third folder_copies.cpp kubernetes.cpp)
