# The real programs beside Hugging Face's libraries. Each *_test.py is one test, since importing those takes seconds.
set(python ${PROJECT_SOURCE_DIR}/build/venv/bin/python)
if(NOT EXISTS ${python})
  set(python ${Python3_EXECUTABLE})
endif()
if(TARGET teson-worker)
  file(GLOB scripts CONFIGURE_DEPENDS *_test.py)
  foreach(script ${scripts})
    get_filename_component(name ${script} NAME_WE)
    string(REGEX REPLACE "_test$" "" name fine_tuning.${name})
    add_test(NAME ${name} COMMAND ${python} ${script})
    set_tests_properties(${name} PROPERTIES LABELS end_to_end TIMEOUT ${teson_hang_seconds} SKIP_RETURN_CODE 77
        ENVIRONMENT "TESON=$<TARGET_FILE:teson>;PYTHONDONTWRITEBYTECODE=1")
  endforeach()
  set_tests_properties(fine_tuning.hub PROPERTIES RUN_SERIAL ON)  # it starts a cluster
  teson_python_tests(PATTERNS *_soak.py PYTHON ${python} SLICED none_differs_and_few_are_refused)
endif()
