teson_folder(engine TORCH DEPENDS teson_worker teson_graph teson_model teson::torch)
if(TESON_BUILD_TESTS)
  # A rank that takes its processor for a device: tests/end_to_end runs it.
  add_executable(teson_staged_worker testing/staged_worker.cpp)
  target_link_libraries(teson_staged_worker PRIVATE teson_engine teson::compile)
endif()
teson_unity_group(second graph_engine_test.cpp)
teson_unity_group(third packed_documents_test.cpp)
