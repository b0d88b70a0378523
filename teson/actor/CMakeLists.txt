teson_folder(actor DEPENDS teson_net PRIVATE nlohmann_json::nlohmann_json)

if(TESON_BUILD_TESTS)
  # The other side of the tests: a program that is started as a child, and as the parent of children.
  add_executable(teson_actor_test_child testing/child.cpp)
  teson_use_profile(teson_actor_test_child unoptimized)
  target_link_libraries(teson_actor_test_child PRIVATE teson_actor teson::compile)
  add_dependencies(teson_actor_test teson_actor_test_child)

  # An owner whose network tests/end_to_end disturbs.
  add_executable(teson_network_owner testing/network_owner.cpp)
  teson_use_profile(teson_network_owner unoptimized)
  target_link_libraries(teson_network_owner PRIVATE teson_actor nlohmann_json::nlohmann_json teson::compile)

  # Faults at random under load: ten a second, some in every test run and many in the soak.
  add_executable(teson_actor_chaos testing/chaos.cpp)
  teson_use_profile(teson_actor_chaos control)
  target_link_libraries(teson_actor_chaos PRIVATE teson_actor teson::compile)
  add_test(NAME actor_chaos COMMAND teson_actor_chaos --faults 50)
  set_tests_properties(actor_chaos PROPERTIES LABELS actor TIMEOUT ${teson_hang_seconds})
  add_test(NAME actor_chaos_soak COMMAND teson_actor_chaos --soak --faults 6000)
  set_tests_properties(actor_chaos_soak PROPERTIES LABELS soak TIMEOUT 7200 PROCESSORS 2)
endif()
teson_unity_group(second inspect_test.cpp internal/admin_test.cpp)
