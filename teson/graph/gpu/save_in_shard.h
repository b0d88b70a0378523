#pragma once

#include <cstdint>

#include "teson/graph/graph.h"

namespace teson::graph::gpu {

/// Follows insert_collectives. The rank's shard of the gradient is empty during the forward pass,
/// and fills from its end while the saved activations are freed. So this stacks them there, as far
/// as they fit, and returns their bytes. Executor::bind_saved must then be given the shard.
///
/// A pipeline stage stays as it is: its activations outlive the run.
std::int64_t save_in_shard(Graph& graph, const plan::Sharding& sharding);

}  // namespace teson::graph::gpu
