#pragma once

#include <nlohmann/json_fwd.hpp>

namespace teson::data {

/// The tokens that transformers adds to a tokenizer.json when it loads a folder, in its order and
/// in the form of `added_tokens`, without ids. The arguments are the folder's
/// tokenizer_config.json, special_tokens_map.json and added_tokens.json.
nlohmann::json listed_tokens(nlohmann::json settings, const nlohmann::json& names,
                             const nlohmann::json& numbers);

/// Adds them to a tokenizer.json as the `tokenizers` library does: a token keeps the id that the
/// file gives it, or gets the next one. Returns whether anything changed. Throws if either is
/// damaged.
bool add_listed_tokens(nlohmann::json& file, const nlohmann::json& listed);

}  // namespace teson::data
