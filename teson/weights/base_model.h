#pragma once

#include <filesystem>
#include <optional>
#include <stop_token>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/weights/model_source.h"

namespace teson::weights {

/// Whether Python reads train.init_from each time it builds the job's model: one that transformers
/// builds, or one with LoRA. Checkpoints lack its frozen weights, so the base model must stay.
bool builds_on_base_model(const job::Config& config);

/// What a run keeps of its base model, in RUN/base_config/: config.json, the processor's files, a
/// fingerprint, and the tokenizer's files if no corpus holds them. The fingerprint covers
/// config.json, the tensors' names and shapes, and samples of each tensor, so it takes no time at
/// any size. LoRA on a model that no Hub commit pins also keeps a digest of all values, which is
/// computed again only when the model's files have been touched.
class BaseRecord {
 public:
  explicit BaseRecord(job::Config config);
  /// The record of the run that wrote a checkpoint, also if the run has moved.
  static std::optional<BaseRecord> find(const job::Config& writer,
                                        const std::filesystem::path& checkpoint);

  std::filesystem::path folder() const;
  /// Replaces the record.
  Result<void> write(const std::filesystem::path& model, const std::stop_token& stop) const;
  /// `invalid` if `model` is gone, or is another one than was recorded.
  Result<void> check(const std::filesystem::path& model) const;

 private:
  Result<void> write_digest(const ModelSource& source, const std::stop_token& stop) const;

  job::Config config_;
};

}  // namespace teson::weights
