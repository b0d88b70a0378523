# GPU kernels are compiled at run time, so their text becomes a constant.
file(READ arithmetic.h arithmetic)
file(READ prelude.cu prelude)
file(READ cross_entropy.cu cross_entropy)
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS arithmetic.h prelude.cu cross_entropy.cu)
configure_file(sources.cpp.in sources.cpp @ONLY)
teson_folder(cuda DEPENDS teson_base ${CMAKE_DL_LIBS} EXTRA_SOURCES ${CMAKE_CURRENT_BINARY_DIR}/sources.cpp)
