#pragma once

#include <memory>
#include <optional>

#include <c10/core/Device.h>

#include "teson/train/sharding/parameter_store.h"

namespace teson::engine {

/// A rank's weights on a device, for every mesh and every cluster.share: the master shard, and
/// whole arrays only for what is not in transient buckets. The collectives overlap a pass that asks
/// for its buckets. Any other runs between all all-gathers and all reduce-scatters.
Result<std::unique_ptr<train::ParameterStore>> device_store(const train::StoreParts& parts,
                                                            c10::Device device, int microbatches);

/// How that store shards a graph in a job that is only planned; nothing if it has one shard.
std::optional<plan::Sharding> sharding_of(const job::Config& config, const train::Model& model);

}  // namespace teson::engine
