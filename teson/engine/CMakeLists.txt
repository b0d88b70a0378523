teson_folder(engine TORCH PARTS device exported parallel passes DEPENDS teson_worker teson_plan teson_graph teson_model teson::torch)
if(TESON_BUILD_TESTS)
  target_sources(teson_engine_test PRIVATE ${PROJECT_SOURCE_DIR}/tests/test_device/test_device_test.cpp)
  teson_unity_group(main ${PROJECT_SOURCE_DIR}/tests/test_device/test_device_test.cpp)
  # One suite over every pass and backend, the hooks route's too.
  set(suite tests/passes/passes_test.cpp tests/passes/module_stand_in.cpp python/engines/hooks_pass.cpp python/engines/transfers.cpp python/engines/libtorch/make_engine.cpp)
  list(TRANSFORM suite PREPEND ${PROJECT_SOURCE_DIR}/)
  target_sources(teson_engine_test PRIVATE ${suite})
  set_source_files_properties(${suite} PROPERTIES UNITY_GROUP main)
  target_link_libraries(teson_engine_test PRIVATE teson_test_device nlohmann_json::nlohmann_json)
  target_compile_definitions(teson_engine_test PRIVATE TESON_TEST_DEVICE="$<TARGET_FILE:teson_test_device>"
    TESON_SOURCE_DIR="${PROJECT_SOURCE_DIR}")
  add_test(NAME engine.collectives_of_405b COMMAND teson_engine_test --gtest_also_run_disabled_tests --gtest_filter=ModelSplit.*405b*)
  set_tests_properties(engine.collectives_of_405b PROPERTIES LABELS soak TIMEOUT 1800)
endif()
# Without NDEBUG, RecordFunction::inputs() asserts a flag that a release build of libtorch never sets.
set_source_files_properties(eager_profile.cpp PROPERTIES COMPILE_DEFINITIONS NDEBUG SKIP_PRECOMPILE_HEADERS ON)
