teson_folder(reliability DEPENDS teson_job)
teson_unity_group(second failure_records.cpp counters.cpp)
