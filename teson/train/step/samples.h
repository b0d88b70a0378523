#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/data/prepare.h"
#include "teson/data/sampler.h"
#include "teson/job/config.h"
#include "teson/job/skipped_batches.h"

namespace teson::train {

/// A microbatch that has only its shape and its step.
data::Batch batch_without_tokens(const job::BatchSection& shape, std::uint64_t step);

/// What a run trains on: a prepared corpus; or batches that the engine makes itself
/// (data.function, data.dataset), of which only the sample ids are known here. Threads: any.
class Samples {
 public:
  /// `prepared`: the folder of the corpus; not looked at where there is none.
  static Result<Samples> open(const job::Config& config, const std::filesystem::path& prepared);

  /// A microbatch. Its tokens are empty where the engine makes it.
  Result<data::Batch> read(std::int64_t step, int lane, int microbatch) const;
  /// One to try a model with. Of a corpus it has random tokens, not those of its files: whether
  /// these are damaged is for the steps to find.
  Result<data::Batch> trial() const;
  /// The samples of a lane in a step, in order.
  std::vector<data::SampleId> of_lane(std::int64_t step, int lane) const;

  /// The global batch of a step, both counted from 0: see data.skip_batches.
  std::int64_t batch_of(std::int64_t step) const { return skipped_.batch_of(step + 1) - 1; }

  /// The corpus; null where the engine makes the batches.
  const data::PreparedCorpus* corpus() const { return corpus_ ? &*corpus_ : nullptr; }
  const data::Sampler* sampler() const { return sampler_ ? &*sampler_ : nullptr; }
  /// The data::TokenizerConfig of a model that is trained on these samples, as JSON; may be empty.
  const std::string& tokenizer_config() const { return tokenizer_config_; }

 private:
  std::vector<data::SampleId> ids(std::int64_t step, int lane, int microbatch) const;
  explicit Samples(const job::BatchSection& batch) : batch_(batch) {}

  job::BatchSection batch_;
  job::SkippedBatches skipped_;
  std::uint64_t seed_ = 0;
  std::uint64_t dataset_size_ = 0;  ///< 0: the samples have no end
  std::optional<data::PreparedCorpus> corpus_;
  std::optional<data::Sampler> sampler_;
  std::string tokenizer_config_;
};

}  // namespace teson::train
