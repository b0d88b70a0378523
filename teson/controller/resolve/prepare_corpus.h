#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/data/prepare.h"
#include "teson/data/sampler.h"
#include "teson/job/config_keys.h"

namespace teson::controller {

/// What a job takes from train.init_from and data.tokenizer, each a path or a name on the Hugging
/// Face Hub. A run that has begun takes it from its own folder instead, whatever has become of the
/// originals.
struct Pretrained {
  std::filesystem::path model;               ///< empty: there is none, or it is not needed
  std::optional<data::Tokenizer> tokenizer;  ///< unset: one is learned
  data::TokenizerConfig tokenizer_config;
};

struct ReadyCorpus {
  data::PreparedCorpus corpus;  ///< holds the folder's lock; workers open it on their own
  std::string report;           ///< a few lines about it for people
};

/// Prepares the corpus of a `config` that has one, or finds it prepared, with progress on
/// standard error. `verify`: one that is found is read in full, for its checksums.
Result<ReadyCorpus> prepare_corpus(const job::Config& config, const Pretrained& pretrained,
                                   bool verify, std::stop_token stop);

/// Refuses a corpus that the job cannot train on, which is better said here than by every worker.
Result<job::RunLength> check_corpus(const job::Config& config, const data::PreparedCorpus& corpus);

/// One sequence a step, in the order of training, which does not depend on the batch's size.
Result<data::Sampler> row_sampler(const job::Config& config, const data::PreparedCorpus& corpus);

}  // namespace teson::controller
