# Sets TESON_TOML to the target of toml++, if it is installed. Debian's pkg-config file selects the compiled library, which saves build
# time; conda-forge has only a CMake package.
if(PKG_CONFIG_FOUND)
  pkg_check_modules(TOMLPP QUIET IMPORTED_TARGET tomlplusplus)
endif()
if(TOMLPP_FOUND)
  set(TESON_TOML PkgConfig::TOMLPP)
else()
  find_package(tomlplusplus QUIET)
  if(tomlplusplus_FOUND)
    set(TESON_TOML tomlplusplus::tomlplusplus)
  endif()
endif()
