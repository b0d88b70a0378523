#include "teson/comm/reduce_jobs.h"

#include <algorithm>
#include <cstdint>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/append.h"
#include "teson/base/contains.h"

namespace teson::comm {
namespace {

Failure wrong(std::string message) {
  return fail(ErrorKind::invalid, "reduce_parts: " + std::move(message));
}

bool is_permutation(std::vector<std::size_t> order, std::size_t tiles) {
  std::ranges::sort(order);
  return order.size() == tiles && order.back() == tiles - 1 &&
         std::ranges::adjacent_find(order) == order.end();
}

Result<void> check_parts(int rank, int size, const ReduceParts& parts, std::size_t tiles) {
  const auto ranks = static_cast<std::size_t>(size);
  const auto own = static_cast<std::size_t>(rank);
  if (parts.held.size() != ranks)
    return wrong(fmt::format("held describes {} ranks, the group has {}", parts.held.size(), size));
  if (parts.own_parts.size() != parts.held[own].size()) {
    return wrong(fmt::format("own_parts has {} buffers for {} nodes of held[{}]",
                             parts.own_parts.size(), parts.held[own].size(), rank));
  }
  const bool null_part = contains(parts.own_parts, nullptr);
  if (parts.elements > 0 && (null_part || parts.out == nullptr || parts.tile_digests == nullptr)) {
    return wrong("a buffer of own_parts, out or tile_digests is null");
  }
  if (std::ranges::any_of(parts.held,
                          [](const auto& nodes) { return nodes.size() > UINT16_MAX; })) {
    return wrong(fmt::format("a rank holds more than {} nodes", UINT16_MAX));
  }
  if (tiles >= items_max)
    return wrong(
        fmt::format("{} tiles, at most {} are possible: use larger ones", tiles, items_max - 1));
  if (std::min(parts.tile_elements, parts.elements) > frame_payload_bytes_max / sizeof(float)) {
    return wrong(fmt::format("tile_elements is {}, at most {} fit into a frame",
                             parts.tile_elements, frame_payload_bytes_max / sizeof(float)));
  }
  if (!parts.order.empty() && !is_permutation(parts.order, tiles))
    return wrong(fmt::format("order must name each of the {} tiles once", tiles));
  if (parts.finals.empty()) return {};
  if (parts.finals.size() != ranks) {
    return wrong(
        fmt::format("finals describes {} ranks, the group has {}", parts.finals.size(), size));
  }
  for (std::size_t r = 0; r < ranks; ++r) {
    if (parts.finals[r].size() != tiles) {
      return wrong(fmt::format("finals[{}] describes {} tiles, there are {}", r,
                               parts.finals[r].size(), tiles));
    }
  }
  return {};
}

}  // namespace

Result<void> check_cuts(std::span<const std::size_t> cuts, int size, std::size_t end) {
  if (cuts.size() == static_cast<std::size_t>(size) + 1 && cuts.front() == 0 &&
      cuts.back() == end && std::ranges::is_sorted(cuts)) {
    return {};
  }
  return fail(ErrorKind::invalid,
              fmt::format("cuts: expected {} ascending numbers from 0 to {}, found {}", size + 1,
                          end, fmt::join(cuts, ", ")));
}

Result<ReduceJob> reduce_scatter_job(int rank, int size, std::span<const float> in,
                                     std::span<const std::size_t> cuts, std::span<float> out) {
  TESON_TRY_VOID(check_cuts(cuts, size, in.size()));
  const auto own = static_cast<std::size_t>(rank);
  if (out.size() != cuts[own + 1] - cuts[own]) {
    return fail(ErrorKind::invalid,
                fmt::format("reduce_scatter: out has {} floats, rank {}'s share {}", out.size(),
                            rank, cuts[own + 1] - cuts[own]));
  }
  ReduceJob job;
  job.rank = rank;
  job.size = size;
  std::vector<TreeNode> leaves;
  for (int leaf = 0; leaf < size; ++leaf) {
    leaves.push_back({0, leaf});
    job.term_ranks.push_back(leaf);
    job.own_terms.push_back(leaf == rank ? in.data() : nullptr);
  }
  TESON_TRY(job.plan, MergePlan::along_tree(leaves, size));
  job.out = out.data();
  job.distribute = false;
  // The shares' tiles in turn, so that all ranks have something to add from the beginning.
  bool any_left = true;
  for (std::size_t begin = 0; any_left; begin += reduce_tile_elements) {
    any_left = false;
    for (int owner = 0; owner < size; ++owner) {
      const std::size_t first = cuts[static_cast<std::size_t>(owner)];
      const std::size_t count = cuts[static_cast<std::size_t>(owner) + 1] - first;
      if (begin >= count) continue;
      any_left = true;
      job.tiles.push_back(
          {first + begin, begin, std::min(reduce_tile_elements, count - begin), owner, false});
    }
  }
  return job;
}

Result<ReduceJob> reduce_parts_job(int rank, int size, ReduceParts parts) {
  if (parts.elements > 0 && parts.tile_elements == 0) return wrong("tile_elements is 0");
  const std::size_t tiles =
      parts.elements == 0 ? 0 : (parts.elements - 1) / parts.tile_elements + 1;
  TESON_TRY_VOID(check_parts(rank, size, parts, tiles));
  ReduceJob job;
  job.rank = rank;
  job.size = size;
  std::vector<TreeNode> nodes;
  for (int holder = 0; holder < size; ++holder) {
    const auto& held = parts.held[static_cast<std::size_t>(holder)];
    append(nodes, held);
    for (std::size_t i = 0; i < held.size(); ++i) {
      job.term_ranks.push_back(holder);
      job.own_terms.push_back(holder == rank ? parts.own_parts[i] : nullptr);
    }
  }
  bool all_given = true;
  for (std::size_t tile = 0; tile < tiles; ++tile) {
    const std::size_t begin = tile * parts.tile_elements;
    ReduceTile& work = job.tiles.emplace_back();
    work = {begin, begin, std::min(parts.tile_elements, parts.elements - begin),
            static_cast<int>(tile % static_cast<std::size_t>(size)), false};
    const auto giver = std::ranges::find_if(
        parts.finals, [tile](const auto& finals) { return finals[tile] != 0; });
    if (giver != parts.finals.end()) {
      work.owner = static_cast<int>(giver - parts.finals.begin());
      work.given = true;
    }
    all_given = all_given && work.given;
  }
  // Where every tile is final already, nobody needs to hold anything any more.
  if (!all_given || !nodes.empty()) {
    TESON_TRY(job.plan, MergePlan::along_tree(nodes, parts.lanes));
  }
  job.finals = std::move(parts.finals);
  job.out = parts.out;
  job.digests = parts.tile_digests;
  job.on_final = std::move(parts.on_final);
  job.order = std::move(parts.order);
  job.released = parts.released;
  return job;
}

}  // namespace teson::comm
