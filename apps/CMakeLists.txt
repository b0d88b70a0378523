file(GLOB teson_sources CONFIGURE_DEPENDS teson/*.cpp)
add_executable(teson ${teson_sources})
teson_unity(teson)
# Parsing a command line takes no time, but optimizing CLI11 does.
teson_use_profile(teson control)
# Each build looks up the commit, and a new one recompiles only this source of one line.
set(version_source ${CMAKE_CURRENT_BINARY_DIR}/version.cpp)
add_custom_target(teson_version BYPRODUCTS ${version_source} VERBATIM COMMENT "Looking up the commit"
  COMMAND ${CMAKE_COMMAND} -DSOURCE=${PROJECT_SOURCE_DIR} -DVERSION=${PROJECT_VERSION}${teson_version_suffix} -DOUTPUT=${version_source}
          -P ${PROJECT_SOURCE_DIR}/cmake/Version.cmake)
add_dependencies(teson teson_version)
target_sources(teson PRIVATE ${version_source})
set_source_files_properties(${version_source} PROPERTIES SKIP_PRECOMPILE_HEADERS ON)
set(torchft $<IF:$<TARGET_EXISTS:teson_torchft>,teson_torchft,teson_torchft_without_grpc>)
target_link_libraries(teson PRIVATE nlohmann_json::nlohmann_json ${torchft} teson_torchrun teson_weights teson_report teson_plan teson_data teson::compile)

if(TESON_WITH_TORCH)
  file(GLOB worker_sources CONFIGURE_DEPENDS worker/*.cpp)
  add_executable(teson-worker ${worker_sources} $<TARGET_OBJECTS:teson_nondeterminism>)
  target_link_options(teson-worker PRIVATE -Wl,--export-dynamic-symbol=teson_nondeterministic_operator)
  teson_unity(teson-worker)
  teson_use_profile(teson-worker control)
  target_link_libraries(teson-worker PRIVATE teson_engine teson_worker teson_plan nlohmann_json::nlohmann_json teson::compile)
endif()
