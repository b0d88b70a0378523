#include "teson/train/parallel/host_all_reduce.h"

#include <utility>

#include "teson/base/ceil_div.h"

namespace teson::train {

HostAllReduce::HostAllReduce(comm::Communicator& communicator, comm::ReduceParts parts,
                             std::size_t late)
    : communicator_(communicator), tiles_(ceil_div(parts.elements, parts.tile_elements)) {
  const std::size_t early_tiles = late / parts.tile_elements;
  for (std::size_t i = 0; i <= early_tiles; ++i)
    cuts_.push_back((early_tiles - i) * parts.tile_elements);
  for (std::size_t i = 0; i < tiles_; ++i)
    parts.order.push_back(i < early_tiles ? early_tiles - 1 - i : i);
  parts.released = &released_;
  work_ = communicator.reduce_parts(std::move(parts));
}

void HostAllReduce::release() {
  ++released_;
  communicator_.wake();
}

Result<void> HostAllReduce::finish() {
  released_ = tiles_;
  communicator_.wake();
  return work_->wait();
}

}  // namespace teson::train
