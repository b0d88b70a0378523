teson_folder(train PARTS optim parallel recovery script sharding state step
  DEPENDS teson_data teson_checkpoint teson_quorum teson_comm teson_job)
# sqrt never sets errno here; without the flag the optimizer's loop is not vectorised. Rounding is the same.
set_source_files_properties(optim/adamw.cpp PROPERTIES COMPILE_OPTIONS -fno-math-errno SKIP_PRECOMPILE_HEADERS ON)
teson_unity_group(second recovery/state_transfer_test.cpp)
if(TARGET teson_train_test)
  target_sources(teson_train_test PRIVATE testing/ballast.cpp)
  set_source_files_properties(testing/ballast.cpp PROPERTIES COMPILE_OPTIONS -O2 SKIP_PRECOMPILE_HEADERS ON)
endif()
