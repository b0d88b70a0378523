# No libtorch here: `teson` prepares corpora too.
teson_folder(data DEPENDS teson_base teson_job PRIVATE PkgConfig::PCRE2 PkgConfig::UTF8PROC ZLIB::ZLIB PkgConfig::ZSTD
    nlohmann_json::nlohmann_json)
if(TARGET teson_data_test)
  target_compile_definitions(teson_data_test PRIVATE TESON_SOURCE_DIR="${PROJECT_SOURCE_DIR}")
endif()
teson_unity_group(second manifest.cpp preparation.cpp token_stream.cpp corpus_formats_test.cpp)
