#pragma once

#include "teson/base/error.h"
#include "teson/data/prepare.h"
#include "teson/data/sampler.h"
#include "teson/job/config.h"

namespace teson::data {

// How a job reads its prepared corpus. The controller, the workers and the evaluator must agree.

SamplerOptions sampler_options(const job::Config& config, const PreparedCorpus& corpus);
/// What the run has drawn in so many global batches.
Result<Stage> stage_after(const job::Config& config, const PreparedCorpus& corpus,
                          std::uint64_t batches);

/// train.evaluate_batches is at least 1.
Result<ValidationSet> validation_set(const job::Config& config, const PreparedCorpus& corpus);
/// A set for each of CorpusManifest::validation_parts, or an error if that one has no sequence.
std::vector<Result<ValidationSet>> validation_parts(const job::Config& config,
                                                    const PreparedCorpus& corpus);

/// The one that the run began with, from its folder; empty if there is none.
Result<TokenizerConfig> kept_tokenizer_config(const job::Config& config);

}  // namespace teson::data
