# The Python package, whole in the build folder: usable from there (PYTHONPATH), and installable with pip.
set(package ${CMAKE_BINARY_DIR}/python)
file(MAKE_DIRECTORY ${package}/teson)
file(CREATE_LINK ${CMAKE_RUNTIME_OUTPUT_DIRECTORY} ${package}/teson/bin SYMBOLIC)
file(GLOB sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/teson/*.py)
foreach(source ${sources})
  get_filename_component(name ${source} NAME)
  file(CREATE_LINK ${source} ${package}/teson/${name} SYMBOLIC)
endforeach()
file(CREATE_LINK ${CMAKE_CURRENT_SOURCE_DIR}/teson/prepare ${package}/teson/prepare SYMBOLIC)

# A sanitizer would have to be loaded before Python.
if(TESON_SANITIZE OR TESON_FUZZ)
  return()
endif()
add_library(teson_python MODULE rank.cpp)
target_link_libraries(teson_python PRIVATE teson_worker nlohmann_json::nlohmann_json teson::compile)
set_target_properties(teson_python PROPERTIES PREFIX "" OUTPUT_NAME rank LIBRARY_OUTPUT_DIRECTORY ${package}/teson CXX_VISIBILITY_PRESET hidden)
# Of what it links nothing may meet the same library's other version in libtorch.
target_link_options(teson_python PRIVATE -Wl,--exclude-libs,ALL)

file(STRINGS teson/prepare/requirements.txt requirements)
list(JOIN requirements "\", \"" requirements)
configure_file(pyproject.toml.in ${package}/pyproject.toml @ONLY)
