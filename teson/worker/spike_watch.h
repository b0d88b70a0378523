#pragma once

#include <cstdint>
#include <filesystem>
#include <set>
#include <utility>

#include "teson/base/thread.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/job/spikes.h"

namespace teson::worker {

/// Notes the run's latest spike in each checkpoint, so that Store::remove_old keeps the one before
/// it. Of the steps that this rank has not seen, it learns from the newest checkpoint, and from
/// metrics.jsonl if its host has that.
class SpikeWatch {
 public:
  /// `store` outlives it.
  SpikeWatch(const checkpoint::Store& store, std::filesystem::path metrics)
      : store_(store), metrics_(std::move(metrics)) {}

  /// On the loop's thread, for each committed step.
  void add(const job::StepRecord& step);
  /// On the writer's thread, before a checkpoint is written.
  void annotate(checkpoint::Meta& meta);

 private:
  std::int64_t latest_on_record(std::int64_t step) const;

  const checkpoint::Store& store_;
  const std::filesystem::path metrics_;
  std::int64_t annotated_ = 0;  ///< the step of the last checkpoint; the writer's

  Mutex mutex_;
  job::SpikeDetector detector_;
  std::int64_t last_step_ = 0;
  std::int64_t unseen_until_ = 0;  ///< the last step that the detector had too little history for
  std::set<std::int64_t> spikes_ = {0};
};

}  // namespace teson::worker
