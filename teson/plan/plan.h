#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/plan/device.h"
#include "teson/plan/memory.h"
#include "teson/plan/placement.h"

namespace teson::plan {

/// What a step asks of one worker, of the busiest replica, while none is missing.
struct WorkerPlan {
  Placement placement;
  job::Recompute recompute = job::Recompute::selective;
  Memory memory;
  std::int64_t buckets = 1;
  std::int64_t sent_bytes = 0;         ///< to other workers
  double compute_s = 0;                ///< passes and update
  double recompute_s = 0;              ///< a part of it: products that are computed again
  double exposed_communication_s = 0;  ///< meanwhile nothing is computed
  double step_s() const { return compute_s + exposed_communication_s; }
};

/// A job before it has begun, worked out from its configuration alone.
struct Plan {
  job::Config config;
  Device device;  ///< all that a worker has of it
  std::int64_t parameters = 0;
  WorkerPlan worker;               ///< as the run is configured
  std::vector<WorkerPlan> others;  ///< with as many workers, if a replica's shared more, or less
};

/// For workers on so many machines. With train.memory_budget each has the train.recompute that fits
/// into it. `invalid` for a model.module, whose shapes only its own program knows.
Result<Plan> make_plan(const job::Config& config, Device device, int machines = 1);

/// For people: a few lines and a table.
std::string to_text(const Plan& plan);
/// One line of JSON (docs/memory.md).
std::string to_json(const Plan& plan);

/// Who needs how much of a worker's memory, a line each.
std::string to_text(const Memory& memory);

}  // namespace teson::plan
