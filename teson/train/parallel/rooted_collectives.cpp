#include "teson/train/parallel/rooted_collectives.h"

#include <algorithm>
#include <utility>
#include <vector>

#include "teson/base/ceil_div.h"
#include "teson/base/check.h"

namespace teson::train {
namespace {

// This rank and its peers, either within its node or along its rail. Each has a piece of an array.
class Peers {
 public:
  static Peers of_node(const ShardMesh& mesh) { return {mesh.rank, mesh.per_node, 1}; }
  static Peers of_rail(const ShardMesh& mesh) {
    return {mesh.rank, mesh.size / mesh.per_node, mesh.per_node};
  }

  std::vector<RootedArray> own_pieces(std::span<const RootedArray> all) const {
    std::vector<RootedArray> pieces;
    for (const RootedArray& array : all)
      pieces.push_back({piece(array, rank_), array.root});
    return pieces;
  }

  Exchange scatter(std::span<const RootedArray> all) const {
    Exchange exchange{.name = "teson::broadcast"};
    for_pairs(all, [&](const RootedArray& array, int peer) {
      if (is_source(array, rank_)) exchange.send(piece(array, peer), peer);
      if (is_source(array, peer)) exchange.receive(piece(array, rank_), peer);
    });
    return exchange;
  }

  Exchange gather(std::span<const RootedArray> all) const {
    Exchange mirror = scatter(all);
    return {"teson::reduce", std::move(mirror.receives), std::move(mirror.sends)};
  }

  Exchange all_gather(std::span<const RootedArray> all) const {
    Exchange exchange{.name = "teson::broadcast"};
    for_pairs(all, [&](const RootedArray& array, int peer) {
      if (!is_source(array, peer)) exchange.send(piece(array, rank_), peer);
      if (!is_source(array, rank_)) exchange.receive(piece(array, peer), peer);
    });
    return exchange;
  }

  // Numbering the peers by XOR only swaps operands in the tree, which changes no sum.
  Result<void> reduce_scatter(Transport& transport, Arrays& arrays,
                              std::span<const RootedArray> all, float* scratch) const {
    Exchange exchange{.name = "teson::reduce"};
    std::vector<OrderedSum> sums;
    for_pairs(all, [&](const RootedArray& array, int peer) {
      const std::span<float> own = piece(array, rank_);
      if (peer == (rank_ ^ stride_) && !own.empty())
        sums.push_back({own, scratch, piece_size(array)});
      exchange.send(piece(array, peer), peer);
      exchange.receive({scratch, own.size()}, peer);
      scratch += piece_size(array);
    });
    TESON_TRY_VOID(transport.run(exchange));
    if (!sums.empty()) arrays.sum_in_order(sums, members_);
    return {};
  }

 private:
  Peers(int rank, int members, int stride) : rank_(rank), members_(members), stride_(stride) {}

  void for_pairs(std::span<const RootedArray> all, const auto& visit) const {
    for (const RootedArray& array : all) {
      for (int member = 1; member < members_; ++member)
        visit(array, rank_ ^ (member * stride_));
    }
  }

  // Within nodes that is the root, and along rails each rank of the root's node.
  bool is_source(const RootedArray& array, int rank) const { return (rank ^ array.root) < stride_; }

  std::size_t piece_size(const RootedArray& array) const {
    const std::size_t unit = rooted_alignment * static_cast<std::size_t>(members_);
    return ceil_div(array.data.size(), unit) * rooted_alignment;
  }

  std::span<float> piece(const RootedArray& array, int rank) const {
    const auto index = static_cast<std::size_t>((rank ^ array.root) / stride_ % members_);
    const auto rest = array.data.subspan(std::min(index * piece_size(array), array.data.size()));
    return rest.first(std::min(piece_size(array), rest.size()));
  }

  int rank_, members_, stride_;
};

Result<void> reduce_at_once(Transport& transport, Arrays& arrays, const ShardMesh& mesh,
                            std::span<const RootedArray> all, float* scratch) {
  const Peers node = Peers::of_node(mesh), rail = Peers::of_rail(mesh);
  const std::vector<RootedArray> pieces = node.own_pieces(all);
  TESON_TRY_VOID(node.reduce_scatter(transport, arrays, all, scratch));
  TESON_TRY_VOID(rail.reduce_scatter(transport, arrays, pieces, scratch));
  TESON_TRY_VOID(transport.run(rail.gather(pieces)));
  return transport.run(node.gather(all));
}

}  // namespace

Result<void> broadcast(Transport& transport, const ShardMesh& mesh,
                       std::span<const RootedArray> all) {
  const Peers node = Peers::of_node(mesh), rail = Peers::of_rail(mesh);
  const std::vector<RootedArray> pieces = node.own_pieces(all);
  TESON_TRY_VOID(transport.run(node.scatter(all)));
  TESON_TRY_VOID(transport.run(rail.scatter(pieces)));
  TESON_TRY_VOID(transport.run(rail.all_gather(pieces)));
  return transport.run(node.all_gather(all));
}

Result<void> reduce(Transport& transport, Arrays& arrays, const ShardMesh& mesh,
                    std::span<const RootedArray> all, std::span<float> scratch) {
  const std::size_t unit = rooted_alignment * static_cast<std::size_t>(mesh.size);
  const std::size_t units = scratch.size() / unit;
  TESON_CHECK(units > 0 || all.empty(), scratch.size(), mesh.size);
  std::vector<RootedArray> batch;
  std::size_t room = units;
  for (auto [rest, root] : all) {
    while (!rest.empty()) {
      const std::size_t count = std::min(rest.size(), room * unit);
      batch.push_back({rest.first(count), root});
      rest = rest.subspan(count);
      room -= ceil_div(count, unit);
      if (room > 0) continue;
      TESON_TRY_VOID(reduce_at_once(transport, arrays, mesh, batch, scratch.data()));
      batch.clear();
      room = units;
    }
  }
  return reduce_at_once(transport, arrays, mesh, batch, scratch.data());
}

}  // namespace teson::train
