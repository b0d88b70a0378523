#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/model_shape.h"
#include "teson/weights/number_type.h"

namespace teson::weights {

class TensorFiles;

/// The JSON files that lie beside the safetensors of a Hugging Face model.

/// The shape that a config.json tells: of Llama, Mistral, Qwen 2 and Qwen 3. `invalid`, naming the
/// field, for other models and for what they may have that ours do not. Omitted keys have the
/// defaults of transformers.
Result<job::ModelShape> parse_config_json(std::string_view text);

/// Unties the head if the files store one that differs from the embedding, as transformers does
/// in spite of tie_word_embeddings.
Result<void> untie_distinct_head(const TensorFiles& files, job::ModelShape& shape);

struct ConfigDetails {
  NumberType type = NumberType::fp32;
  bool was_mistral = false;  ///< without a window, the shape alone would make it a Llama
};
/// The reverse, for a valid shape.
std::string config_json(const job::ModelShape& shape, const ConfigDetails& details);

/// The files that a model.safetensors.index.json names, each once, in order. `invalid` for names
/// that lie elsewhere than in its folder.
Result<std::vector<std::string>> parse_index_json(std::string_view text);
struct IndexEntry {
  std::string tensor, file;
};
std::string index_json(const std::vector<IndexEntry>& entries, std::uint64_t bytes);

}  // namespace teson::weights
