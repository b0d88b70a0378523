#pragma once

#include <memory>

#include "teson/engine/device/device_graph.h"
#include "teson/engine/torch_engine.h"
#include "teson/train/sharding/parameter_store.h"

namespace teson::engine {

/// A rank's weights on the engine's device, for every mesh and every cluster.share.
///
/// With a graph, the device holds the master shard, and whole arrays only for what the graph does
/// not keep in transient buckets; its collectives overlap the pass. Without one, the engine runs
/// eagerly on its own whole arrays, between all all-gathers and all reduce-scatters.
Result<std::unique_ptr<train::ParameterStore>> device_store(const train::StoreParts& parts,
                                                            TorchEngine& engine,
                                                            std::unique_ptr<DeviceGraph> graph);

}  // namespace teson::engine
