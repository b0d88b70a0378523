# The real programs, in real processes. Each function of a file is one test; each runs alone, unless the first line of its file
# is `# ctest: parallel`.
if(TARGET teson-worker)
  file(GLOB scripts CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*_test.py)
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${scripts})
  foreach(script ${scripts})
    get_filename_component(file ${script} NAME_WE)
    string(REGEX REPLACE "_test$" "" file ${file})
    execute_process(COMMAND ${CMAKE_COMMAND} -E env PYTHONDONTWRITEBYTECODE=1 ${Python3_EXECUTABLE} ${script} --list
        OUTPUT_VARIABLE names OUTPUT_STRIP_TRAILING_WHITESPACE COMMAND_ERROR_IS_FATAL ANY)
    string(REPLACE "\n" ";" names "${names}")
    set(serial ON)
    file(STRINGS ${script} first LIMIT_COUNT 1)
    if(first STREQUAL "# ctest: parallel")
      set(serial OFF)
    endif()
    foreach(name ${names})
      add_test(NAME ${file}.${name} COMMAND ${Python3_EXECUTABLE} ${script} ${name})
      set_tests_properties(${file}.${name} PROPERTIES LABELS end_to_end TIMEOUT ${teson_hang_seconds} RUN_SERIAL ${serial} SKIP_RETURN_CODE 77
          ENVIRONMENT "TESON=$<TARGET_FILE:teson>;TESON_NETWORK_OWNER=$<TARGET_FILE:teson_network_owner>;PYTHONDONTWRITEBYTECODE=1")
    endforeach()
  endforeach()
  foreach(soak soak slurm_soak kubernetes_soak sick_machines_soak compiled_soak hugging_face_soak memory_soak report_soak pytorch_parity_soak
      device_soak compiler_soak hooks_soak python_plan_soak scaling_soak buckets_soak parallel_soak
      sites_soak slow_steps_soak checked_soak module_db_soak releases_soak launch_soak launch_shards_soak storage_soak
      prefetch_soak experts_soak replay_soak)
    add_test(NAME end_to_end.${soak} COMMAND ${Python3_EXECUTABLE} ${CMAKE_CURRENT_SOURCE_DIR}/${soak}.py)
    set_tests_properties(end_to_end.${soak} PROPERTIES LABELS soak TIMEOUT 7200 RUN_SERIAL ON SKIP_RETURN_CODE 77
        ENVIRONMENT "TESON=$<TARGET_FILE:teson>;PYTHONDONTWRITEBYTECODE=1")
  endforeach()
  add_test(NAME end_to_end.network_soak COMMAND ${Python3_EXECUTABLE} ${CMAKE_CURRENT_SOURCE_DIR}/network_soak.py 600)
  set_tests_properties(end_to_end.network_soak PROPERTIES LABELS soak TIMEOUT 1200 RUN_SERIAL ON
      ENVIRONMENT "TESON=$<TARGET_FILE:teson>;TESON_NETWORK_OWNER=$<TARGET_FILE:teson_network_owner>;PYTHONDONTWRITEBYTECODE=1")
  add_test(NAME end_to_end.many_groups COMMAND ${Python3_EXECUTABLE} ${PROJECT_SOURCE_DIR}/bench/many_groups.py)
  set_tests_properties(end_to_end.many_groups PROPERTIES LABELS soak TIMEOUT 7200 RUN_SERIAL ON
      ENVIRONMENT "TESON=$<TARGET_FILE:teson>;PYTHONDONTWRITEBYTECODE=1")
endif()
