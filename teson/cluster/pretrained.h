#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <stop_token>

#include "teson/base/error.h"
#include "teson/data/bpe.h"
#include "teson/data/tokenizer_config.h"
#include "teson/job/config.h"

namespace teson::cluster {

/// What a job takes from train.init_from and data.tokenizer, each a path or a name on the Hugging
/// Face Hub. A run that has begun takes it from its own folder instead, whatever has become of the
/// originals.
struct Pretrained {
  std::filesystem::path model;               ///< empty: there is none, or it is not needed
  std::optional<data::Tokenizer> tokenizer;  ///< unset: one is learned
  data::TokenizerConfig tokenizer_config;
};

/// How much of a model a command needs. Each includes those before it.
enum class Needs : std::uint8_t { shape, tokenizer, weights };

/// Downloads what is needed and not in the cache. Writes into `config` what the run records:
/// absolute paths, the commits of Hub names, the numbers of [model], train.version, and for a run
/// that has begun its data.version. Where the built-in model cannot serve, model.module becomes
/// job::transformers_module. If this host only `submits` the job, it may lack data.tokenizer.
Result<Pretrained> find_pretrained(job::Config& config, Needs needs, bool start_anew = false,
                                   const std::stop_token& stop = {}, bool submits = false);

/// Leaves in the run's open folder what workers and later sessions need of it.
Result<void> keep_pretrained(const job::Config& config, const Pretrained& pretrained,
                             const std::stop_token& stop);

}  // namespace teson::cluster
