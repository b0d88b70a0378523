# Unity builds. Most of the time of compiling a source goes into headers and their templates (the standard library, fmt, JSON, CLI11,
# ATen), so the sources of a target are compiled as one translation unit. The `dev` preset compiles each alone, which is faster after a
# small edit and finds missing includes.
option(TESON_UNITY "Compile the sources of each target as one translation unit" ON)

function(teson_unity target)
  if(NOT TESON_UNITY)
    return()
  endif()
  get_target_property(sources ${target} SOURCES)
  set_target_properties(${target} PROPERTIES UNITY_BUILD ON UNITY_BUILD_MODE GROUP)
  set_source_files_properties(${sources} PROPERTIES UNITY_GROUP main)
  # GCC takes an included source for a header.
  target_compile_options(${target} PRIVATE $<$<CXX_COMPILER_ID:GNU>:-Wno-subobject-linkage>)
endfunction()

# teson_unity_group(NAME patterns…) moves sources into a translation unit of their own: for sources whose private names clash with those of
# another, and to spread a large folder over several cores. Call it after the target is defined.
function(teson_unity_group name)
  file(GLOB sources ${ARGN})
  set_source_files_properties(${sources} PROPERTIES UNITY_GROUP ${name})
endfunction()
