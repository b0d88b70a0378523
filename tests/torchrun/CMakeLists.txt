# `teson torchrun`. These tests import the helpers of end_to_end, which pytest finds through pyproject.toml.
set(pytest ${PROJECT_SOURCE_DIR}/build/venv/bin/pytest)
if(TARGET teson-worker AND EXISTS ${pytest})
  teson_python_tests(PATTERNS *_test.py *_soak.py PYTEST ${pytest})
elseif(TARGET teson-worker)
  add_test(NAME torchrun COMMAND sh -c "echo 'skipped: no pytest, which tools/setup installs'; exit 77")
  set_tests_properties(torchrun PROPERTIES SKIP_RETURN_CODE 77)
endif()
