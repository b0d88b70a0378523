#include "teson/train/optim/update_kernels.h"

#include <iterator>

namespace teson::train {

void UpdateKernels::on_host_threads(
    std::span<const FlatBlock> blocks,
    const std::function<void(std::span<const FlatBlock>, std::size_t)>& work) const {
  host.parallel_for(std::ssize(blocks), [&](std::int64_t first, std::int64_t last) {
    const auto index = static_cast<std::size_t>(first);
    work(blocks.subspan(index, static_cast<std::size_t>(last - first)), index);
  });
}

std::vector<FlatBlock> joined_blocks(std::span<const FlatBlock> blocks, std::int64_t elements_max) {
  std::vector<FlatBlock> joined;
  for (const FlatBlock& block : blocks) {
    if (!joined.empty() && joined.back().end == block.begin && joined.back().decay == block.decay &&
        block.end - joined.back().begin <= elements_max) {
      joined.back().end = block.end;
    } else {
      joined.push_back(block);
    }
  }
  return joined;
}

void average_update(const UpdateKernels& kernels, std::span<const FlatBlock> blocks,
                    const float* changes, float passes, float* weights) {
  using enum DeviceOperators::Operator;
  if (kernels.device == nullptr) {
    for (const FlatBlock& block : blocks) {
      for (std::int64_t i = block.begin; i < block.end; ++i)
        weights[i] += changes[i] / passes;
    }
    return;
  }
  DeviceOperators& device = *kernels.device;
  for (const FlatBlock& block : joined_blocks(blocks, std::ssize(device.temporary(0)))) {
    const DeviceVector mean(device, device.temporary(0).data(), block.end - block.begin);
    mean.set(changes + block.begin, divide, passes);
    DeviceVector(device, weights + block.begin, block.end - block.begin).then(add, mean.data());
  }
}

}  // namespace teson::train
