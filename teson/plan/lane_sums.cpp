#include "teson/plan/lane_sums.h"

#include <algorithm>
#include <bit>
#include <set>
#include <span>
#include <vector>

#include "teson/base/ceil_div.h"
#include "teson/base/lane_tree.h"
#include "teson/quorum/deal.h"

namespace teson::plan {
namespace {

// Counts the buffers of train::LaneGradients. Both lists are sorted, and `dealt` includes `held`.
int peak_buffers(const std::vector<int>& held, const std::vector<int>& dealt, int lanes) {
  const std::vector<TreeNode> cover = cover_of(held, lanes);
  std::set<TreeNode> nodes(cover.begin(), cover.end());
  std::size_t peak = nodes.size();
  for (const int lane : dealt) {
    if (std::ranges::binary_search(held, lane)) continue;
    peak = std::max(peak, nodes.size() + 1);
    TreeNode node{0, lane};
    for (; node != root_of(lanes); node = parent_of(node)) {
      const auto [first, last] = lanes_of(sibling_of(node), lanes);
      if (first != last && nodes.erase(sibling_of(node)) == 0) break;
    }
    nodes.insert(node);
  }
  return static_cast<int>(peak);
}

// The others fail when each survivor has finished `done` of its lanes.
int peak_when_interrupted(std::span<const std::vector<int>> survivors, int done, int lanes) {
  quorum::EpochRecord record;
  record.mode = quorum::Mode::exact;
  record.verdict = quorum::Verdict::go_on;
  record.lanes_total = lanes;
  for (const std::vector<int>& own : survivors) {
    record.members.emplace_back().lanes_held.assign(
        own.begin(), own.begin() + std::min(done, static_cast<int>(own.size())));
  }
  const std::int64_t step = record.base_step + 1;
  if (!quorum::is_interrupted(record, step)) return 0;
  const auto dealt = quorum::lanes_by_member(record, step);
  int peak = 0;
  for (std::size_t rank = 0; rank < dealt.size(); ++rank)
    peak = std::max(peak, peak_buffers(record.members[rank].lanes_held, dealt[rank], lanes));
  return peak;
}

}  // namespace

int lane_sums(const Mesh& mesh) {
  return std::bit_width(static_cast<unsigned>(mesh.waves)) + (mesh.replicas > 1 ? 1 : 0);
}

int planned_survivors(const job::Config& config, const Mesh& mesh) {
  const job::ClusterSection& cluster = config.cluster;
  if (!cluster.fault_tolerance || config.train.mode == job::Mode::elastic) return mesh.replicas;
  if (cluster.min_replicas == 1) return (mesh.replicas + 1) / 2;
  return cluster.min_replicas * (mesh.replicas / cluster.replicas);
}

int lane_sums_in_recovery(const job::Config& config, const Mesh& mesh) {
  const int fewest = planned_survivors(config, mesh);
  if (fewest == mesh.replicas) return lane_sums(mesh);
  const int lanes = mesh.all_waves;
  const auto deal = quorum::buddy_deal(quorum::choose_weights(lanes, mesh.replicas));
  int peak = std::bit_width(static_cast<unsigned>(ceil_div(lanes, fewest)));
  // A worker holds the most partial sums one lane before a power of two.
  const auto aligned = static_cast<int>(std::bit_floor(static_cast<unsigned>(mesh.waves)));
  for (const int done :
       std::set{aligned / 2, aligned - 1, (aligned - 1) / 2, mesh.waves - 1, mesh.waves}) {
    for (const int left : std::set{fewest, mesh.replicas - 1}) {
      peak = std::max({peak, peak_when_interrupted(std::span(deal).first(left), done, lanes),
                       peak_when_interrupted(std::span(deal).last(left), done, lanes)});
    }
  }
  return peak + 1;
}

// Replays train::LaneGradients, which offloads the oldest sum and merges the newest ones.
int offloads_per_step(int waves, int on_device) {
  int offloads = 0, held = 0;
  for (int wave = 0; wave < waves; ++wave) {
    if (held == on_device) {
      ++offloads;
      --held;
    }
    const int merged = std::countr_one(static_cast<unsigned>(wave));
    held = std::max(0, held - merged) + 1;
  }
  return offloads;
}

}  // namespace teson::plan
