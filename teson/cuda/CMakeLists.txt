# What GPU kernels share is compiled at run time, so its text becomes a constant.
file(READ arithmetic.h arithmetic)
file(READ prelude.cu prelude)
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS arithmetic.h prelude.cu)
configure_file(prelude.cpp.in prelude.cpp @ONLY)
teson_folder(cuda DEPENDS teson_base ${CMAKE_DL_LIBS} EXTRA_SOURCES ${CMAKE_CURRENT_BINARY_DIR}/prelude.cpp)
