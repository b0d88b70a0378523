# No libtorch here: `teson` prepares corpora too.
teson_folder(data DEPENDS teson_base teson_job PRIVATE PkgConfig::PCRE2 PkgConfig::UTF8PROC ZLIB::ZLIB PkgConfig::ZSTD
    nlohmann_json::nlohmann_json)
if(TARGET teson_data_test)
  target_compile_definitions(teson_data_test PRIVATE TESON_SOURCE_DIR="${PROJECT_SOURCE_DIR}")
endif()
teson_unity_group(second listed_tokens.cpp megatron_index.cpp tokenizer_json.cpp preparation.cpp corpus_formats_test.cpp token_shards_test.cpp)
teson_unity_group(third manifest.cpp python_helper.cpp conversation_test.cpp)
