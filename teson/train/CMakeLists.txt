teson_folder(train DEPENDS teson_data teson_checkpoint teson_quorum teson_comm teson_job)
# sqrt never sets errno here; without the flag the optimizer's loop is not vectorised. Rounding is the same.
set_source_files_properties(adamw.cpp PROPERTIES COMPILE_OPTIONS -fno-math-errno)
teson_unity_group(second state_transfer_test.cpp adamw_test.cpp)
