teson_folder(worker DEPENDS teson_train teson_weights teson_actor PRIVATE nlohmann_json::nlohmann_json TEST_DEPENDS teson_sim)
# GCC's own library tells functions and lines of a stack. Without it there are addresses.
include(CheckIncludeFileCXX)
check_include_file_cxx(backtrace.h TESON_HAS_BACKTRACE)
if(TESON_HAS_BACKTRACE)
  target_compile_definitions(teson_worker PRIVATE TESON_HAS_BACKTRACE)
  target_link_libraries(teson_worker PRIVATE backtrace)
endif()
