#pragma once

#include <algorithm>
#include <cstdint>

namespace teson::plan {

// The sizes of a worker's fixed buffers on a GPU. They depend on the model alone, so kernels see
// the same shapes on every mesh.

/// The elements that one kernel of the optimizer, the gradient norm or a digest works on: whole
/// blocks (train::flat_block). Their workspace has 8 bytes for each, and for one more block.
constexpr std::int64_t workspace_elements(std::int64_t parameters) {
  constexpr std::int64_t block = 65536;
  return block * std::clamp<std::int64_t>(parameters / (16 * block), 1, 256);
}

/// The floats of a buffer that receives other ranks' gradients. A worker has one if there are
/// several shards, and one if there are several replicas.
constexpr std::int64_t receive_elements(std::int64_t parameters) {
  return 4 * workspace_elements(parameters);
}

/// Each channel takes a thread block, and 12 MiB for each peer on the node. An H100 has this many.
inline constexpr int nccl_channels_max = 32;

}  // namespace teson::plan
