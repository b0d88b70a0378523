teson_folder(hosts CONTROL PARTS health launchers launchers/kubernetes launchers/slurm
    DEPENDS teson_reliability teson_data teson_console teson_job teson_actor
    PRIVATE nlohmann_json::nlohmann_json)
