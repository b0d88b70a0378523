# A profile is an optimization level, with the libraries' headers precompiled at that level. GCC accepts a header that was precompiled with
# other optimization flags, and may then crash. So a target with a profile adds no such flags, and a source that does sets
# SKIP_PRECOMPILE_HEADERS.
#
# The `dev` preset precompiles nothing, so that it finds missing includes.

function(teson_define_profile name)
  cmake_parse_arguments(ARG "" "" "OPTIONS;HEADERS;LIBRARIES" ${ARGN})
  set(teson_options_${name} ${ARG_OPTIONS} PARENT_SCOPE)
  if(NOT (TESON_UNITY AND PROJECT_IS_TOP_LEVEL AND CMAKE_CXX_COMPILER_ID STREQUAL "GNU"))
    return()
  endif()
  file(CONFIGURE OUTPUT empty.cpp CONTENT "")
  add_library(teson_headers_${name} OBJECT EXCLUDE_FROM_ALL ${PROJECT_BINARY_DIR}/empty.cpp)
  target_compile_options(teson_headers_${name} PRIVATE ${ARG_OPTIONS})
  target_link_libraries(teson_headers_${name} PRIVATE ${ARG_LIBRARIES} fmt::fmt Threads::Threads teson::compile)
  target_precompile_headers(teson_headers_${name} PRIVATE
      <algorithm> <array> <atomic> <chrono> <cmath> <condition_variable> <deque> <filesystem> <fstream> <functional> <map> <memory> <mutex>
      <numeric> <optional> <set> <span> <sstream> <stop_token> <string> <thread> <unordered_map> <variant> <vector>
      <fmt/format.h> <tl/expected.hpp> ${ARG_HEADERS})
endfunction()

# teson_use_profile(TARGET NAME). Not for a target with hidden visibility, which would not apply to what is precompiled.
function(teson_use_profile target name)
  target_compile_options(${target} PRIVATE ${teson_options_${name}})
  if(TARGET teson_headers_${name})
    target_precompile_headers(${target} REUSE_FROM teson_headers_${name})
    # A program needs -fPIC to share a header with libraries. If a dependency's macros rule the header out, GCC reads its text instead.
    target_compile_options(${target} PRIVATE -fPIC -Wno-error=invalid-pch)
  endif()
endfunction()

# Whatever a training step or a message waits for.
teson_define_profile(optimized)
# The control plane. No lower than -O1: the linker keeps one copy of each template, and optimized code may get this one.
# At -O1, GCC knows too little to tell what may be uninitialized.
teson_define_profile(control OPTIONS -O1 $<$<CXX_COMPILER_ID:GNU>:-Wno-maybe-uninitialized>)
if(TESON_BUILD_TESTS)
  # Optimizing a test's own code takes longer than running it.
  teson_define_profile(unoptimized OPTIONS -O0)
  teson_define_profile(test OPTIONS -O0 HEADERS <gmock/gmock.h> <gtest/gtest.h> LIBRARIES teson::test_main)
  if(TARGET teson::torch)
    teson_define_profile(torch_test OPTIONS -O0 -g0 HEADERS <ATen/ATen.h> <gmock/gmock.h> <gtest/gtest.h>
        LIBRARIES teson::test_main teson::torch)
  endif()
endif()

# teson_only_link(TARGETS…): in a build for an emulator, these targets hardly run, and so are not optimized.
function(teson_only_link)
  foreach(target ${ARGN})
    set_target_properties(${target} PROPERTIES DISABLE_PRECOMPILE_HEADERS ON)
    target_compile_options(${target} PRIVATE -O0)
  endforeach()
endfunction()
