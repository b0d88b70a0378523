#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/ceil_div.h"
#include "teson/job/config.h"

namespace teson::plan {

/// A wave is one lane for each worker of a replica. Replicas compute whole waves, so a step takes
/// ⌈waves / replicas⌉ of them.
struct WaveCount {
  int waves = 1;     ///< of a step
  int replicas = 2;  ///< at least 2

  int with_all() const { return ceil_div(waves, replicas); }
  int with_one_lost() const { return (waves + replicas - 2) / (replicas - 1); }
  /// 0.25 for a step that computes for a quarter longer.
  double slowdown() const { return static_cast<double>(with_one_lost()) / with_all() - 1; }
};

/// Another batch for the same workers.
struct BatchLayout {
  std::vector<std::string> overrides;
  WaveCount count;
  std::int64_t tokens_per_step = 0;
};

/// What it costs when one replica is lost, and the others take over its lanes.
struct ReplicaLoss {
  WaveCount count;
  double step_s = 0;      ///< without it
  double transfer_s = 0;  ///< of the state to its replacement, over an idle link
  double link_load = 0;   ///< the share of that link that one fp32 gradient per step takes
  int hosts = 1;          ///< of the job
  std::optional<BatchLayout> better;
};

/// Whether the others go on, with the whole batch, when one replica is lost.
bool survives_loss(const job::Config& config);

/// For such a job, if it slows by more than 25 % and more than it must: the nearest batch that does
/// not, and that `fits`. It keeps the global batch size if it can.
std::optional<BatchLayout> find_batch_layout(const job::Config& config,
                                             const std::function<bool(const job::Config&)>& fits);

}  // namespace teson::plan
