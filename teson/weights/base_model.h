#pragma once

#include <filesystem>
#include <optional>

#include "teson/base/error.h"
#include "teson/job/config.h"

namespace teson::weights {

/// Whether Python reads train.init_from each time it builds the job's model: one that transformers
/// builds, or one with LoRA. Checkpoints lack its frozen weights, so the base model must stay.
bool builds_on_base_model(const job::Config& config);

/// What such a run keeps of its base model, in RUN/base_config/: config.json, a fingerprint, and
/// the tokenizer's files if there is no corpus to hold them. The fingerprint covers config.json,
/// the tensors' names and shapes, and samples of each tensor, so it takes no time at any size.
class BaseRecord {
 public:
  explicit BaseRecord(job::Config config);
  /// The record of the run that wrote a checkpoint, also if the run has moved.
  static std::optional<BaseRecord> find(const job::Config& writer,
                                        const std::filesystem::path& checkpoint);

  std::filesystem::path folder() const;
  /// Replaces the record.
  Result<void> write(const std::filesystem::path& model) const;
  /// `invalid` if `model` is gone, or is another one than was recorded.
  Result<void> check(const std::filesystem::path& model) const;

 private:
  job::Config config_;
};

}  // namespace teson::weights
