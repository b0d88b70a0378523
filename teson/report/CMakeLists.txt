# The page's parts become constants, so that the program needs no files beside it.
foreach(part page/page.html page/page.css page/common.js page/page.js page/simulation.js uplot/uPlot.iife.min.js uplot/uPlot.min.css)
  get_filename_component(name ${part} NAME)
  string(MAKE_C_IDENTIFIER ${name} name)
  file(READ ${part} ${name})
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${part})
endforeach()
configure_file(page_parts.cpp.in page_parts.cpp @ONLY)
teson_folder(report CONTROL DEPENDS teson_reliability PRIVATE nlohmann_json::nlohmann_json EXTRA_SOURCES ${CMAKE_CURRENT_BINARY_DIR}/page_parts.cpp)
