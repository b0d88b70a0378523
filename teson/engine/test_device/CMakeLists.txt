# The device plugin that tests use in place of a GPU (test_device.h). It links none of our libraries: its host program has them.
file(GLOB sources CONFIGURE_DEPENDS *.cpp)
list(FILTER sources EXCLUDE REGEX "_test\\.cpp$")
add_library(teson_test_device SHARED ${sources})
teson_unity(teson_test_device)
target_include_directories(teson_test_device PUBLIC ${PROJECT_SOURCE_DIR})
target_link_libraries(teson_test_device PRIVATE teson::torch fmt::fmt teson::compile ${CMAKE_DL_LIBS})
# Beside a CUDA build of torch, its calls of its own stand-ins would otherwise reach the real CUDA and NCCL.
target_link_options(teson_test_device PRIVATE LINKER:-Bsymbolic-functions)
target_compile_definitions(teson_test_device PRIVATE TESON_CXX="${CMAKE_CXX_COMPILER}")
teson_use_profile(teson_test_device control)
target_compile_options(teson_test_device PRIVATE -g0)
set_target_properties(teson_test_device PROPERTIES LIBRARY_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY})
configure_file(backend.py ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/libteson_test_device.py COPYONLY)
