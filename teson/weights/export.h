#pragma once

#include <cstdint>
#include <filesystem>
#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/weights/model_source.h"
#include "teson/weights/number_type.h"

namespace teson::weights {

struct ExportOptions {
  NumberType type = NumberType::fp32;
  std::uint64_t file_bytes_max = 5'000'000'000;  ///< of one file, unless a tensor alone is larger
  bool merge = false;                            ///< LoRA adapters go into the base weights
};

/// Writes a model as a new folder that `transformers` loads: config.json, safetensors, and the
/// tokenizer if there is one. A LoRA run becomes an adapter that `peft` loads, unless it is merged.
/// The folder appears whole or not at all. `invalid` if it holds something, or the model is none of
/// `transformers`; `aborted` soon after `stop` asks for it. Memory: a few MB for the built-in
/// model; for others, Python and one file. Returns how to load it, as words for people.
Result<std::string> export_model(const ModelSource& source, const std::filesystem::path& folder,
                                 const ExportOptions& options = {},
                                 const std::stop_token& stop = {});

}  // namespace teson::weights
