# teson::engine, for a C++ model in another project: `cmake --install BUILD`, then find_package(teson COMPONENTS engine).
set(folders profile comm quorum console job plan data checkpoint weights cuda train worker graph model engine)
add_library(teson::engine ALIAS teson_engine)
set_target_properties(teson_engine PROPERTIES EXPORT_NAME engine)

set(package ${CMAKE_INSTALL_LIBDIR}/cmake/teson)
list(TRANSFORM folders PREPEND teson_ OUTPUT_VARIABLE libraries)
install(TARGETS ${libraries} EXPORT teson_engine ARCHIVE DESTINATION ${CMAKE_INSTALL_LIBDIR} COMPONENT engine)
install(EXPORT teson_engine NAMESPACE teson:: DESTINATION ${package} COMPONENT engine)
install(FILES cmake/Toml.cmake cmake/Torch.cmake DESTINATION ${package} COMPONENT engine)
foreach(folder ${folders})
  install(DIRECTORY teson/${folder} DESTINATION ${CMAKE_INSTALL_INCLUDEDIR}/teson COMPONENT engine
          FILES_MATCHING PATTERN "*.h" PATTERN testing EXCLUDE PATTERN "test_*" EXCLUDE)
endforeach()
