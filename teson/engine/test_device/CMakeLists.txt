# The device plugin that tests use in place of a GPU (test_device.h). It links none of our libraries: its host program has them.
file(GLOB sources CONFIGURE_DEPENDS *.cpp)
list(FILTER sources EXCLUDE REGEX "_test\\.cpp$")
add_library(teson_test_device SHARED ${sources})
teson_unity(teson_test_device)
target_include_directories(teson_test_device PUBLIC ${PROJECT_SOURCE_DIR})
target_link_libraries(teson_test_device PRIVATE teson::torch fmt::fmt teson::compile)
target_compile_options(teson_test_device PRIVATE -O1 -g0)
set_target_properties(teson_test_device PROPERTIES LIBRARY_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY})
