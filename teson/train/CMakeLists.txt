file(READ gpu/array_kernels.cu array_kernels)
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS gpu/array_kernels.cu)
configure_file(gpu/array_kernels_source.cpp.in array_kernels_source.cpp @ONLY)
teson_folder(train PARTS gpu optim parallel recovery script sharding state step
  DEPENDS teson_data teson_checkpoint teson_quorum teson_comm teson_job teson_cuda
  EXTRA_SOURCES ${CMAKE_CURRENT_BINARY_DIR}/array_kernels_source.cpp)
teson_unity_group(gpu gpu/*.cpp ${CMAKE_CURRENT_BINARY_DIR}/array_kernels_source.cpp)
# sqrt never sets errno here; without the flag the optimizer's loop is not vectorised. Rounding is the same.
set_source_files_properties(optim/adamw.cpp PROPERTIES COMPILE_OPTIONS -fno-math-errno SKIP_PRECOMPILE_HEADERS ON)
teson_unity_group(second recovery/state_transfer_test.cpp)
if(TARGET teson_train_test)
  target_sources(teson_train_test PRIVATE testing/ballast.cpp)
  set_source_files_properties(testing/ballast.cpp PROPERTIES COMPILE_OPTIONS -O2 SKIP_PRECOMPILE_HEADERS ON)
endif()
