#pragma once

#include <cstdint>

#include "teson/base/error.h"
#include "teson/train/replica.h"
#include "teson/train/trainer.h"

namespace teson::worker {

/// The training loop of a replay (job/replay_order.h), with a fixed membership. It ends after
/// `step`. Before that step's update, the replicas divide its lanes, compute each lane and each
/// sample again by itself, and leave their findings. That takes one more gradient buffer.
Result<void> run_replay_loop(train::Trainer& trainer, train::Replica& replica, int replica_index,
                             std::int64_t step);

}  // namespace teson::worker
