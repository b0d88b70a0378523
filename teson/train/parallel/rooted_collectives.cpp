#include "teson/train/parallel/rooted_collectives.h"

#include <algorithm>
#include <functional>
#include <utility>
#include <vector>

#include "teson/base/ceil_div.h"
#include "teson/base/check.h"

namespace teson::train {
namespace {

// Smaller batches would fill the pipeline sooner, but each one costs the host a launch.
constexpr std::size_t broadcast_elements_max = std::size_t{16} << 20;

using Batch = std::vector<RootedArray>;

// This rank and its peers, either within its node or along its rail. They share an array in pieces.
class Peers {
 public:
  static Peers of_node(const ShardMesh& mesh) {
    return {mesh.rank, mesh.per_node, 1, /*is_outermost=*/mesh.per_node == mesh.size};
  }
  static Peers of_rail(const ShardMesh& mesh) {
    return {mesh.rank, mesh.size / mesh.per_node, mesh.per_node, /*is_outermost=*/true};
  }

  bool is_alone() const { return members_ == 1; }

  Batch own_pieces(const Batch& all) const {
    Batch pieces;
    for (const RootedArray& array : all)
      pieces.push_back({piece(array, rank_), array.root});
    return pieces;
  }

  void scatter(const Batch& all, Exchange& exchange) const {
    for_pairs(all, [&](const RootedArray& array, int peer) {
      if (is_source(array, rank_)) exchange.send(piece(array, peer), peer);
      if (is_source(array, peer)) exchange.receive(piece(array, rank_), peer);
    });
  }

  void gather(const Batch& all, Exchange& exchange) const {
    for_pairs(all, [&](const RootedArray& array, int peer) {
      if (is_source(array, rank_)) exchange.receive(piece(array, peer), peer);
      if (is_source(array, peer)) exchange.send(piece(array, rank_), peer);
    });
  }

  void all_gather(const Batch& all, Exchange& exchange) const {
    for_pairs(all, [&](const RootedArray& array, int peer) {
      if (!is_source(array, peer)) exchange.send(piece(array, rank_), peer);
      if (!is_source(array, rank_)) exchange.receive(piece(array, peer), peer);
    });
  }

  // Returns the sums that are due after the exchange. Numbering the peers by XOR only swaps
  // operands in the tree, which changes no sum.
  std::vector<OrderedSum> reduce_scatter(const Batch& all, float* scratch,
                                         Exchange& exchange) const {
    std::vector<OrderedSum> sums;
    for_pairs(all, [&](const RootedArray& array, int peer) {
      const std::span<float> own = piece(array, rank_);
      if (peer == (rank_ ^ stride_) && !own.empty())
        sums.push_back({own, scratch, piece_size(array)});
      exchange.send(piece(array, peer), peer);
      exchange.receive({scratch, own.size()}, peer);
      scratch += piece_size(array);
    });
    return sums;
  }

  void add_up(Arrays& arrays, const std::vector<OrderedSum>& sums) const {
    if (!sums.empty()) arrays.sum_in_order(sums, members_);
  }

 private:
  // Among the outermost peers the source has no piece, so its link carries the array only once.
  // Within nodes each rank keeps one, or a network card would be idle.
  Peers(int rank, int members, int stride, bool is_outermost)
      : rank_(rank),
        members_(members),
        stride_(stride),
        first_holder_(is_outermost && members > 2 ? 1 : 0) {}

  void for_pairs(const Batch& all, const auto& visit) const {
    for (const RootedArray& array : all) {
      for (int member = 1; member < members_; ++member)
        visit(array, rank_ ^ (member * stride_));
    }
  }

  // Within nodes that is the root, and along rails each rank of the root's node.
  bool is_source(const RootedArray& array, int rank) const { return (rank ^ array.root) < stride_; }

  std::size_t piece_size(const RootedArray& array) const {
    const std::size_t unit = rooted_alignment * static_cast<std::size_t>(members_ - first_holder_);
    return ceil_div(array.data.size(), unit) * rooted_alignment;
  }

  std::span<float> piece(const RootedArray& array, int rank) const {
    const int index = (rank ^ array.root) / stride_ % members_ - first_holder_;
    if (index < 0) return {};
    const std::size_t first = static_cast<std::size_t>(index) * piece_size(array);
    const auto rest = array.data.subspan(std::min(first, array.data.size()));
    return rest.first(std::min(piece_size(array), rest.size()));
  }

  int rank_, members_, stride_;
  int first_holder_;
};

// Cuts the arrays into batches of at most `elements`, of which each array takes `padding` more.
std::vector<Batch> batches_of(std::span<const RootedArray> all, std::size_t elements,
                              std::size_t padding) {
  std::vector<Batch> batches;
  std::size_t room = 0;
  for (auto [rest, root] : all) {
    TESON_CHECK(elements >= padding + rooted_alignment, elements, padding);
    while (!rest.empty()) {
      if (room < padding + rooted_alignment) {
        batches.emplace_back();
        room = elements / rooted_alignment * rooted_alignment;
      }
      const std::size_t count = std::min(rest.size(), room - padding);
      batches.back().push_back({rest.first(count), root});
      rest = rest.subspan(count);
      room -= padding + ceil_div(count, rooted_alignment) * rooted_alignment;
    }
  }
  return batches;
}

// A stage adds its transfers for a batch to an exchange.
using Stage = std::function<void(const Batch&, Exchange&)>;

// Exchange t has stage s of batch t - s, so all links are busy at once.
Result<void> run_pipeline(Transport& transport, const char* name, const std::vector<Batch>& batches,
                          const std::vector<Stage>& stages,
                          const std::function<void()>& after_exchange) {
  if (batches.empty()) return {};
  for (std::size_t time = 0; time + 1 < batches.size() + stages.size(); ++time) {
    Exchange exchange{.name = name};
    for (std::size_t stage = 0; stage < stages.size() && stage <= time; ++stage) {
      if (time - stage < batches.size()) stages[stage](batches[time - stage], exchange);
    }
    TESON_TRY_VOID(transport.run(exchange));
    after_exchange();
  }
  return {};
}

// The stages along rails come between those within nodes. Peers who are alone need none.
std::vector<Stage> nested(const Peers& node, Stage first, Stage last, const Peers& rail,
                          const Stage& first_on_rail, const Stage& last_on_rail) {
  std::vector<Stage> stages;
  if (!node.is_alone()) stages.push_back(std::move(first));
  for (const Stage& stage : {first_on_rail, last_on_rail}) {
    if (rail.is_alone()) break;
    stages.emplace_back([node, stage](const Batch& all, Exchange& exchange) {
      stage(node.own_pieces(all), exchange);
    });
  }
  if (!node.is_alone()) stages.push_back(std::move(last));
  return stages;
}

}  // namespace

Result<void> broadcast(Transport& transport, const ShardMesh& mesh,
                       std::span<const RootedArray> all) {
  const Peers node = Peers::of_node(mesh), rail = Peers::of_rail(mesh);
  const auto stages = nested(
      node, std::bind_front(&Peers::scatter, node), std::bind_front(&Peers::all_gather, node), rail,
      std::bind_front(&Peers::scatter, rail), std::bind_front(&Peers::all_gather, rail));
  return run_pipeline(transport, "teson::broadcast", batches_of(all, broadcast_elements_max, 0),
                      stages, [] {});
}

Result<void> reduce(Transport& transport, Arrays& arrays, const ShardMesh& mesh,
                    std::span<const RootedArray> all, std::span<float> scratch) {
  const Peers node = Peers::of_node(mesh), rail = Peers::of_rail(mesh);
  // Where both stages receive terms at once, each has half of the scratch memory.
  const bool has_both = !node.is_alone() && !rail.is_alone();
  const std::size_t half = scratch.size() / (2 * rooted_alignment) * rooted_alignment;
  float* const rail_scratch = scratch.data() + (has_both ? half : 0);
  std::vector<OrderedSum> node_sums, rail_sums;
  const auto within_node = [&](const Batch& batch, Exchange& exchange) {
    node_sums = node.reduce_scatter(batch, scratch.data(), exchange);
  };
  const auto along_rail = [&](const Batch& batch, Exchange& exchange) {
    rail_sums = rail.reduce_scatter(batch, rail_scratch, exchange);
  };
  const auto stages = nested(node, within_node, std::bind_front(&Peers::gather, node), rail,
                             along_rail, std::bind_front(&Peers::gather, rail));
  const std::size_t padding = rooted_alignment * static_cast<std::size_t>(mesh.size);
  return run_pipeline(transport, "teson::reduce",
                      batches_of(all, has_both ? half : scratch.size(), padding), stages, [&] {
                        node.add_up(arrays, std::exchange(node_sums, {}));
                        rail.add_up(arrays, std::exchange(rail_sums, {}));
                      });
}

}  // namespace teson::train
