#include "teson/train/parallel/shard_collectives.h"

#include <algorithm>

#include "teson/base/check.h"
#include "teson/train/parallel/tree_sum.h"

namespace teson::train {
namespace {

// Of each rank's shard, up to `count` elements from `first` on.
std::vector<std::span<float>> slices_of(float* data, std::span<const std::size_t> cuts,
                                        std::size_t first, std::size_t count) {
  std::vector<std::span<float>> slices;
  for (std::size_t rank = 0; rank + 1 < cuts.size(); ++rank) {
    const std::size_t begin = std::min(cuts[rank] + first, cuts[rank + 1]);
    slices.emplace_back(data + begin, std::min(count, cuts[rank + 1] - begin));
  }
  return slices;
}

std::size_t shard_at(int rank, int offset) {
  return static_cast<std::size_t>(rank ^ offset);
}

}  // namespace

ShardMesh ShardMesh::of(int rank, const std::vector<std::string>& hosts) {
  std::size_t per_node = hosts.size();
  for (std::size_t other = 1; other < hosts.size(); ++other) {
    while (hosts[other] != hosts[other - 1] && other % per_node != 0)
      per_node /= 2;
  }
  return {rank, static_cast<int>(hosts.size()), static_cast<int>(per_node)};
}

ShardCollectives::ShardCollectives(Transport& transport, Arrays& arrays, ShardMesh mesh,
                                   std::size_t receive_elements)
    : transport_(transport),
      arrays_(arrays),
      mesh_(mesh),
      within_nodes_{mesh.per_node, 1, {}},
      between_nodes_{mesh.size / mesh.per_node, mesh.per_node, {0}},
      receive_elements_(receive_elements),
      received_(arrays.allocate(receive_elements)) {
  TESON_CHECK(receive_elements >= static_cast<std::size_t>(mesh.size), receive_elements);
  for (int offset = 0; offset < mesh.size; offset += mesh.per_node)
    within_nodes_.offsets.push_back(offset);
}

Result<void> ShardCollectives::all_gather(float* data, std::span<const std::size_t> cuts) {
  const Slices slices = slices_of(data, cuts, 0, cuts.back());
  TESON_TRY_VOID(gather(between_nodes_, slices));
  return gather(within_nodes_, slices);
}

Result<void> ShardCollectives::reduce_scatter(float* data, std::span<const std::size_t> cuts) {
  const std::size_t at_once = receive_elements_ / static_cast<std::size_t>(mesh_.size);
  for (std::size_t first = 0;; first += at_once) {
    const Slices slices = slices_of(data, cuts, first, at_once);
    if (std::ranges::all_of(slices, [](auto slice) { return slice.empty(); })) return {};
    TESON_TRY_VOID(reduce(within_nodes_, slices));
    TESON_TRY_VOID(reduce(between_nodes_, slices));
  }
}

Result<void> ShardCollectives::gather(const Stage& stage, const Slices& slices) {
  Exchange exchange{.name = "teson::all_gather"};
  for (int member = 1; member < stage.members; ++member) {
    const int peer = mesh_.rank ^ (member * stage.stride);
    for (const int offset : stage.offsets) {
      exchange.send(slices[shard_at(mesh_.rank, offset)], peer);
      exchange.receive(slices[shard_at(peer, offset)], peer);
    }
  }
  return transport_.run(exchange);
}

// Numbering the members by XOR only swaps operands in the tree, which changes no sum, and makes
// this rank's term the leftmost.
Result<void> ShardCollectives::reduce(const Stage& stage, const Slices& slices) {
  Exchange exchange{.name = "teson::reduce_scatter"};
  std::vector<Terms> sums;
  float* free = received_.get();
  for (const int offset : stage.offsets) {
    const std::span<float> own = slices[shard_at(mesh_.rank, offset)];
    Terms& terms = sums.emplace_back();
    terms[{0, 0}] = own.data();
    for (int member = 1; member < stage.members; ++member, free += own.size()) {
      const int peer = mesh_.rank ^ (member * stage.stride);
      exchange.send(slices[shard_at(peer, offset)], peer);
      exchange.receive({free, own.size()}, peer);
      terms[{0, member}] = free;
    }
  }
  TESON_TRY_VOID(transport_.run(exchange));
  for (std::size_t i = 0; i < sums.size(); ++i) {
    const std::size_t elements = slices[shard_at(mesh_.rank, stage.offsets[i])].size();
    if (elements > 0) tree_sum(arrays_, sums[i], stage.members, elements);
  }
  return {};
}

}  // namespace teson::train
