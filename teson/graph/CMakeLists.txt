teson_folder(graph TORCH PARTS gpu parallel DEPENDS teson_base teson_profile teson_cuda teson::torch ${CMAKE_DL_LIBS})
# The inner loops of our own kernels, once for each instruction set; loops.cpp chooses at run time.
set(loops -O3 -ffp-contract=fast -fno-math-errno)
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
  set_source_files_properties(internal/loops_avx2.cpp PROPERTIES COMPILE_OPTIONS "${loops};-mavx2;-mfma")
  set_source_files_properties(internal/loops_avx512.cpp PROPERTIES COMPILE_OPTIONS "${loops};-mavx512f;-mavx512dq;-mfma")
  set_source_files_properties(internal/loops_avx2.cpp internal/loops_avx512.cpp PROPERTIES SKIP_PRECOMPILE_HEADERS ON)
else()  # Other CPUs use libtorch's kernels.
  set_source_files_properties(internal/loops_avx2.cpp internal/loops_avx512.cpp PROPERTIES HEADER_FILE_ONLY ON)
endif()
teson_unity_group(second chunk_loss.cpp chunk_loss_test.cpp attention_test.cpp)
teson_unity_group(third gpu/write_gradients_test.cpp parallel/*_test.cpp)
