#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <stop_token>
#include <string>

#include <nlohmann/json_fwd.hpp>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/weights/model_source.h"

/// Requests to training/hf/requests.py, for the models that only Python can build. Each starts
/// a data::PythonHelper, and takes seconds to import transformers.
namespace teson::weights {

/// The model.python of the run that wrote `source`; empty if there is none on this machine.
std::string python_of(const ModelSource& source);

/// `invalid` unless the config.json in `folder` describes a causal language model that suits the
/// job. Needs no weights.
Result<void> check_causal_lm(const job::Config& config, const std::filesystem::path& folder,
                             const std::stop_token& stop);

/// After that check, the tokenizer.json that transformers makes of the folder's tokenizer files;
/// empty if there are none.
Result<std::string> convert_tokenizer(const job::Config& config,
                                      const std::filesystem::path& folder,
                                      const std::stop_token& stop);

/// Passes each new token to `on_token`, until that returns false. `options` has prompt, tokens,
/// temperature, top_p, top_k and seed.
Result<void> generate_in_python(const ModelSource& source, const nlohmann::json& options,
                                const std::function<bool(std::int64_t)>& on_token);

/// Writes the model's weights and configuration, or its adapter, into `folder`. `options` has
/// dtype, merge and file_bytes_max. Returns how to load it.
Result<std::string> export_in_python(const ModelSource& source, const nlohmann::json& options,
                                     const std::filesystem::path& folder,
                                     const std::stop_token& stop);

}  // namespace teson::weights
