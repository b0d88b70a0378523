#pragma once

#include <memory>

#include "teson/engine/device/device_pass.h"
#include "teson/engine/torch_engine.h"
#include "teson/train/sharding/parameter_store.h"

namespace teson::engine {

/// A rank's weights on the engine's device, for every mesh and every cluster.share.
///
/// With a `graph`, which may also be an eager pass with hooks, the device holds the master shard,
/// and whole arrays only for what is not in transient buckets; collectives overlap the pass.
/// Otherwise the engine runs on its own whole arrays, between all gathers and all reduce-scatters.
Result<std::unique_ptr<train::ParameterStore>> device_store(const train::StoreParts& parts,
                                                            TorchEngine& engine,
                                                            std::unique_ptr<DevicePass> graph);

}  // namespace teson::engine
