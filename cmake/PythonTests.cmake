# Gives CTest the tests that pytest collects. They are listed when CTest starts, since they depend on the installed libraries and on the
# soak's seed.
set(pytest_python ${PROJECT_SOURCE_DIR}/build/venv/bin/python)
if(NOT EXISTS ${pytest_python})
  set(pytest_python ${Python3_EXECUTABLE})
endif()
execute_process(COMMAND ${pytest_python} -c "import importlib.metadata as m; print(m.distribution('pytest').locate_file(''))"
    OUTPUT_VARIABLE pytest_packages OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET)
if(NOT pytest_packages)
  add_test(NAME pytest COMMAND sh -c "echo 'skipped: no pytest, which tools/setup installs'; exit 77")
  set_tests_properties(pytest PROPERTIES SKIP_RETURN_CODE 77)
  return()
endif()

if(TARGET teson-worker AND TARGET teson_python_actors)
  set(pytest_paths tests)
elseif(TARGET teson-worker)  # A build with sanitizers has no libraries for Python.
  set(pytest_paths tests --ignore=tests/python_actors --ignore=tests/install)
elseif(TARGET teson_python_actors)
  set(pytest_paths tests/python_actors)
else()
  return()
endif()
configure_file(${CMAKE_CURRENT_LIST_DIR}/ListPythonTests.cmake.in ListPythonTests.cmake @ONLY)
set_property(DIRECTORY APPEND PROPERTY TEST_INCLUDE_FILES ${CMAKE_CURRENT_BINARY_DIR}/ListPythonTests.cmake)
