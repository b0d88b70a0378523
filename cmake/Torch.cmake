# teson::torch: libtorch's own headers and libraries, and nothing else of its folder.
# The wheel's include folder also carries fmt, protobuf and pybind11, which would shadow the system's; so we include a
# folder of links to the four that are libtorch.
set(torch_dir ${TESON_TORCH_DIR})
if(NOT torch_dir AND SKBUILD)
  set(search -c "print(__import__('importlib.util').util.find_spec('torch').submodule_search_locations[0])")
  if(PROJECT_NAME STREQUAL "teson")  # and not one that has installed it
    set(search ${PROJECT_SOURCE_DIR}/tools/package_metadata.py)
  endif()
  execute_process(COMMAND ${Python_EXECUTABLE} ${search}
      OUTPUT_VARIABLE installed OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET)
  if(NOT installed)
    message(FATAL_ERROR "${Python_EXECUTABLE} has no torch. Install it first, or run pip without --no-build-isolation.")
  endif()
  # CMake keeps paths within the build folder out of the installed RPATH, where pip's temporary environment must not appear.
  set(torch_dir ${CMAKE_BINARY_DIR}/torch_package)
  file(CREATE_LINK ${installed} ${torch_dir} SYMBOLIC)
elseif(NOT torch_dir)
  file(GLOB candidates ${PROJECT_SOURCE_DIR}/build/venv/lib/python3*/site-packages/torch)
  list(LENGTH candidates found)
  if(found)
    list(GET candidates 0 torch_dir)
  endif()
endif()
if(NOT torch_dir OR NOT EXISTS ${torch_dir}/include/ATen/ATen.h)
  message(FATAL_ERROR "libtorch was not found (looked in '${torch_dir}'). Run `make setup`, or set TESON_TORCH_DIR to a torch "
      "folder that holds include/ and lib/, or build the runtime half alone with -DTESON_WITH_TORCH=OFF.")
endif()
get_filename_component(torch_dir ${torch_dir} ABSOLUTE)
# Where the numbers are has changed with time.
set(torch_version)
foreach(header include/torch/headeronly/version.h include/torch/csrc/api/include/torch/version.h)
  if(NOT torch_version AND EXISTS ${torch_dir}/${header})
    file(STRINGS ${torch_dir}/${header} torch_version REGEX "define TORCH_VERSION_(MAJOR|MINOR|PATCH) [0-9]")
  endif()
endforeach()
string(REGEX REPLACE ".*MAJOR ([0-9]+).*MINOR ([0-9]+).*PATCH ([0-9]+).*" "\\1.\\2.\\3" torch_version "${torch_version}")
if(NOT torch_version OR torch_version VERSION_LESS 2.11)
  message(FATAL_ERROR "libtorch in '${torch_dir}' is of version '${torch_version}'; 2.11 or newer is needed")
endif()
# The headers do not tell a pre-release, such as NVIDIA's 2.13.0a0, whose ABI is not the release's.
if(EXISTS ${torch_dir}/version.py)
  file(READ ${torch_dir}/version.py torch_version_py)
  if(torch_version_py MATCHES "__version__ = .${torch_version}((a|b|rc|\\.dev)[^+'\"]*)")
    string(APPEND torch_version ${CMAKE_MATCH_1})
  endif()
endif()
# A wheel's headers can be older than the objects, which would then be kept.
if(EXISTS ${CMAKE_BINARY_DIR}/torch_version)
  file(READ ${CMAKE_BINARY_DIR}/torch_version built_for)
  if(NOT built_for STREQUAL torch_version)
    message(FATAL_ERROR "'${CMAKE_BINARY_DIR}' was built against torch ${built_for}, not ${torch_version}. Remove it (make clean).")
  endif()
endif()
message(STATUS "libtorch: ${torch_dir} (${torch_version})")

set(torch_include ${CMAKE_BINARY_DIR}/torch_include)
file(MAKE_DIRECTORY ${torch_include})
foreach(part ATen c10 torch caffe2)
  if(EXISTS ${torch_dir}/include/${part})
    file(CREATE_LINK ${torch_dir}/include/${part} ${torch_include}/${part} SYMBOLIC)
  endif()
endforeach()

add_library(teson::torch INTERFACE IMPORTED)
target_include_directories(teson::torch SYSTEM INTERFACE ${torch_include} ${torch_include}/torch/csrc/api/include)
# libtorch.so has no symbols, so the linker would drop it. But it loads the GPU libraries of its build: by naming it and none of them, one
# binary works with the CPU, CUDA and ROCm builds.
target_link_libraries(teson::torch INTERFACE "-Wl,--push-state,--no-as-needed,\"${torch_dir}/lib/libtorch.so\",--pop-state"
    ${torch_dir}/lib/libtorch_cpu.so ${torch_dir}/lib/libc10.so Threads::Threads)
# A GPU build refers to driver libraries that a build machine may lack.
target_link_options(teson::torch INTERFACE -Wl,--allow-shlib-undefined)
