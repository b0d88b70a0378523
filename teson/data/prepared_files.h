#pragma once

#include <filesystem>

#include "teson/base/error.h"

namespace teson::data {

/// Names inside a prepared folder (docs/formats/tokens.md).
inline constexpr const char* manifest_file = "corpus.json";
inline constexpr const char* tokenizer_file = "tokenizer.json";
/// Of a preparation that has not ended: its manifest so far, and the documents.
inline constexpr const char* unfinished_file = "unfinished.json";
inline constexpr const char* documents_file = "documents.unfinished";
inline constexpr const char* prepare_lock_file = "prepare.lock";  ///< held by whoever prepares
inline constexpr const char* use_lock_file =
    "use.lock";  ///< shared by readers, exclusive while files are replaced
inline constexpr const char* train_index_file = "train.index";
inline constexpr const char* validation_index_file = "validation.index";
inline constexpr const char* origins_file = "train.origins";
inline constexpr const char* shard_suffix = ".tokens";

/// Why a file of a prepared folder could not be opened: `invalid` if it is missing. For any other
/// reason it may be whole, and the error stays what it was.
Error part_error(const std::filesystem::path& path, Error error);

}  // namespace teson::data
