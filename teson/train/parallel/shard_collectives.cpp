#include "teson/train/parallel/shard_collectives.h"

#include <algorithm>

#include "teson/base/check.h"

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

std::span<float> overlap_of(std::span<float> a, std::span<float> b) {
  float* const begin = std::max(a.data(), b.data());
  return {begin, std::max(begin, std::min(a.data() + a.size(), b.data() + b.size()))};
}

// With one rank per node there is one stage too, and it is the one that has neighbouring shards.
ShardMesh with_inner_stage(ShardMesh mesh) {
  if (mesh.per_node == 1) mesh.per_node = mesh.size;
  return mesh;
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

TransportOptions ShardMesh::transport_options() const {
  return {.talks_to =
              [mesh = *this](int peer) {
                return peer / mesh.per_node == mesh.rank / mesh.per_node ||
                       peer % mesh.per_node == mesh.rank % mesh.per_node;
              },
          .rail = rank % per_node};
}

ShardCollectives::ShardCollectives(Transport& transport, Arrays& arrays, ShardMesh mesh,
                                   std::size_t receive_elements)
    : transport_(transport),
      arrays_(arrays),
      mesh_(with_inner_stage(mesh)),
      within_nodes_{mesh_.per_node, 1, {}},
      between_nodes_{mesh_.size / mesh_.per_node, mesh_.per_node, {0}},
      receive_elements_(receive_elements),
      received_(arrays.allocate(receive_elements)) {
  TESON_CHECK(receive_elements >= static_cast<std::size_t>(mesh.size), receive_elements);
  for (int offset = 0; offset < mesh.size; offset += mesh_.per_node)
    within_nodes_.offsets.push_back(offset);
}

Result<void> ShardCollectives::all_gather(float* data, std::span<const std::size_t> cuts,
                                          bool is_copy) {
  const Slices slices = slices_of(data, cuts, 0, cuts.back());
  const auto members = static_cast<std::size_t>(mesh_.per_node);
  Slices nodes;
  for (std::size_t first = 0; first < slices.size(); first += members)
    nodes.emplace_back(data + cuts[first], data + cuts[first + members]);
  if (is_copy && members > 2 && transport_.has_all_gather(mesh_.per_node) &&
      std::ranges::all_of(nodes, [&](auto node) { return node.size() % members == 0; }))
    return gather_in_equal_parts(slices, nodes);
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

// A third of the buffer receives, and the rest holds the widened terms.
Result<void> ShardCollectives::reduce_scatter_bf16(float* pairs, std::span<const std::size_t> cuts,
                                                   float* sum, const Widen& widen) {
  constexpr std::size_t alignment = 4;
  const std::size_t ranks = cuts.size() - 1, members = static_cast<std::size_t>(mesh_.per_node);
  const std::size_t at_once = receive_elements_ / (3 * ranks * alignment) * alignment;
  TESON_CHECK(at_once > 0, receive_elements_);
  float* const widened = received_.get() + ranks * at_once;
  for (std::size_t first = 0;; first += at_once) {
    Slices slices = slices_of(pairs, cuts, first, at_once), terms;
    if (std::ranges::all_of(slices, [](auto slice) { return slice.empty(); })) return {};
    TESON_TRY(auto sums, receive_terms(within_nodes_, slices));
    auto next = sums.begin();
    float* free = widened;
    for (const int offset : within_nodes_.offsets) {
      std::span<float>& own = slices[shard_at(mesh_.rank, offset)];
      if (own.empty()) continue;
      terms.push_back(own);
      terms.emplace_back(next->others, (members - 1) * own.size());
      own = {free, 2 * own.size()};
      *next++ = {own, free + own.size(), own.size()};
      free += members * own.size();
    }
    if (!sums.empty()) {
      widen(terms, widened);
      arrays_.sum_in_order(sums, mesh_.per_node);
    }
    TESON_TRY_VOID(reduce(between_nodes_, slices));
    if (const auto own = slices[shard_at(mesh_.rank, 0)]; !own.empty())
      arrays_.copy(own, sum + 2 * first);
  }
}

// Shards are cut at blocks, so a node's ranks first trade the few elements that make theirs equal.
// That takes neither padding nor a second buffer.
Result<void> ShardCollectives::gather_in_equal_parts(const Slices& slices, const Slices& nodes) {
  const auto members = static_cast<std::size_t>(mesh_.per_node);
  Slices equal;
  for (const std::span<float> node : nodes) {
    for (std::size_t member = 0; member < members; ++member)
      equal.push_back(node.subspan(member * (node.size() / members), node.size() / members));
  }
  Exchange trade{.name = "teson::all_gather"};
  const std::size_t own = shard_at(mesh_.rank, 0);
  for (int member = 1; member < mesh_.per_node; ++member) {
    const std::size_t peer = shard_at(mesh_.rank, member);
    trade.send(overlap_of(slices[own], equal[peer]), mesh_.rank ^ member);
    trade.receive(overlap_of(slices[peer], equal[own]), mesh_.rank ^ member);
  }
  TESON_TRY_VOID(transport_.run(trade));
  TESON_TRY_VOID(gather(between_nodes_, equal));
  return transport_.all_gather(nodes);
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
Result<std::vector<OrderedSum>> ShardCollectives::receive_terms(const Stage& stage,
                                                                const Slices& slices) {
  Exchange exchange{.name = "teson::reduce_scatter"};
  std::vector<OrderedSum> sums;
  float* free = received_.get();
  for (const int offset : stage.offsets) {
    const std::span<float> own = slices[shard_at(mesh_.rank, offset)];
    if (!own.empty()) sums.push_back({own, free, own.size()});
    for (int member = 1; member < stage.members; ++member, free += own.size()) {
      const int peer = mesh_.rank ^ (member * stage.stride);
      exchange.send(slices[shard_at(peer, offset)], peer);
      exchange.receive({free, own.size()}, peer);
    }
  }
  TESON_TRY_VOID(transport_.run(exchange));
  return sums;
}

Result<void> ShardCollectives::reduce(const Stage& stage, const Slices& slices) {
  if (stage.members == 1) return {};
  TESON_TRY(const auto sums, receive_terms(stage, slices));
  if (!sums.empty()) arrays_.sum_in_order(sums, stage.members);
  return {};
}

}  // namespace teson::train
