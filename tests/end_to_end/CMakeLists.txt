# The real programs, in real processes.
if(TARGET teson-worker)
  teson_python_tests(PATTERNS *_test.py *soak.py PYTHON ${Python3_EXECUTABLE}
      ENVIRONMENT TESON_NETWORK_OWNER=$<TARGET_FILE:teson_network_owner>)
  add_test(NAME end_to_end.many_groups COMMAND ${Python3_EXECUTABLE} ${PROJECT_SOURCE_DIR}/bench/many_groups.py)
  set_tests_properties(end_to_end.many_groups PROPERTIES LABELS soak TIMEOUT 7200 RUN_SERIAL ON
      ENVIRONMENT "TESON=$<TARGET_FILE:teson>;PYTHONDONTWRITEBYTECODE=1")
endif()
