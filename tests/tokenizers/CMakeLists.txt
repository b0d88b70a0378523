# Our tokens beside those of Hugging Face's `tokenizers`.
add_executable(tokenizer_encode encode.cpp)
target_link_libraries(tokenizer_encode PRIVATE teson_data teson::compile)
add_test(NAME tokenizers.stored COMMAND ${CMAKE_COMMAND} -E env PYTHONDONTWRITEBYTECODE=1 ${Python3_EXECUTABLE} ${CMAKE_CURRENT_SOURCE_DIR}/stored.py
    $<TARGET_FILE:tokenizer_encode>)
set_tests_properties(tokenizers.stored PROPERTIES LABELS data TIMEOUT ${teson_hang_seconds})
add_test(NAME tokenizers.soak COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/soak.sh $<TARGET_FILE:tokenizer_encode> ${CMAKE_BINARY_DIR}/tokenizers)
set_tests_properties(tokenizers.soak PROPERTIES LABELS "foreign;soak" TIMEOUT 3600 SKIP_RETURN_CODE 77 RUN_SERIAL ON)
