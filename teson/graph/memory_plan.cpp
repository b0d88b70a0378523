#include "teson/graph/memory_plan.h"

#include <algorithm>
#include <map>
#include <utility>

#include "teson/base/check.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/internal/round_up.h"

namespace teson::graph {
namespace {

// Free parts of the block by offset. Neighbours are one part.
class Holes {
 public:
  // The smallest part that is large enough, else new memory at the end.
  std::int64_t take(std::int64_t bytes) {
    auto best = parts_.end();
    for (auto part = parts_.begin(); part != parts_.end(); ++part) {
      if (part->second >= bytes && (best == parts_.end() || part->second < best->second))
        best = part;
    }
    if (best == parts_.end()) {
      // The last part grows, if it reaches the end.
      std::int64_t offset = end_;
      if (!parts_.empty()) {
        const auto last = std::prev(parts_.end());
        if (last->first + last->second == end_) {
          offset = last->first;
          parts_.erase(last);
        }
      }
      end_ = offset + bytes;
      return offset;
    }
    const auto [offset, size] = *best;
    parts_.erase(best);
    if (size > bytes) parts_.emplace(offset + bytes, size - bytes);
    return offset;
  }

  void give_back(std::int64_t offset, std::int64_t bytes) {
    auto [here, added] = parts_.emplace(offset, bytes);
    TESON_CHECK(added, offset);
    const auto next = std::next(here);
    if (next != parts_.end() && offset + bytes == next->first) {
      here->second += next->second;
      parts_.erase(next);
    }
    if (here == parts_.begin()) return;
    const auto previous = std::prev(here);
    if (previous->first + previous->second != offset) return;
    previous->second += here->second;
    parts_.erase(here);
  }

  std::int64_t end() const { return end_; }

 private:
  std::map<std::int64_t, std::int64_t> parts_;
  std::int64_t end_ = 0;
};

struct Allocation {
  std::size_t storage = 0;
  Lifetime life;
  std::int64_t bytes = 0, offset = 0;
};

// Gives each allocation in turn the lowest offset that is free for all of its life.
MemoryPlan pack_in_order(std::span<const Allocation> allocations, std::size_t storages) {
  MemoryPlan plan{.offsets = std::vector<std::int64_t>(storages, -1)};
  std::vector<Allocation> placed;  // by offset
  for (Allocation next : allocations) {
    for (const Allocation& other : placed) {
      if (next.offset + next.bytes <= other.offset) break;
      if (other.life.first <= next.life.last && next.life.first <= other.life.last)
        next.offset = std::max(next.offset, other.offset + other.bytes);
    }
    placed.insert(std::ranges::upper_bound(placed, next.offset, {}, &Allocation::offset), next);
    plan.offsets[next.storage] = next.offset;
    plan.bytes = std::max(plan.bytes, next.offset + next.bytes);
  }
  return plan;
}

// Optimal packing is NP-hard, and no greedy order suits all graphs. So this tries three: the
// largest first, the largest product of size and lifetime first, and the last to be freed first.
MemoryPlan pack_offline(std::vector<Allocation> allocations, MemoryPlan best) {
  const auto try_order = [&](auto priority) {
    std::ranges::stable_sort(allocations, std::greater(), priority);
    MemoryPlan plan = pack_in_order(allocations, best.offsets.size());
    if (plan.bytes < best.bytes) best = std::move(plan);
  };
  try_order(&Allocation::bytes);
  try_order([](const Allocation& of) { return of.bytes * (of.life.last - of.life.first + 1); });
  try_order([](const Allocation& of) { return std::pair(of.life.last, of.bytes); });
  return best;
}

}  // namespace

std::vector<Lifetime> lifetimes(const Graph& graph) {
  std::vector<Lifetime> lives(graph.storages.size());
  std::vector<bool> written(graph.storages.size());
  const auto storage = [&](ValueId value) { return index(graph.at(value).storage); };
  for (std::size_t i = 0; i < graph.nodes.size(); ++i) {
    const Node& node = graph.nodes[i];
    const auto here = static_cast<std::int32_t>(i);
    for (const ValueId result : node.results) {
      if (result == no_value) continue;
      if (!written[storage(result)]) lives[storage(result)].first = here;
      written[storage(result)] = true;
      lives[storage(result)].last = here;
    }
    for (const Argument& argument : node.arguments) {
      for (const ValueId value : argument.values)
        if (value != no_value) lives[storage(value)].last = here;
    }
  }
  for (const Output& output : graph.outputs)
    lives[storage(output.value)].last = static_cast<std::int32_t>(graph.nodes.size());
  return lives;
}

bool spans_phases(const Graph& graph, Lifetime life) {
  return life.first < life.last && index(life.last) < graph.nodes.size() &&
         graph.nodes[index(life.first)].phase != graph.nodes[index(life.last)].phase;
}

MemoryPlan plan_memory(const Graph& graph, std::span<const Lifetime> lifetimes,
                       const std::vector<bool>& wanted) {
  const std::int64_t alignment = graph.target == Target::gpu ? gpu_alignment : 64;
  MemoryPlan plan;
  plan.offsets.assign(graph.storages.size(), -1);
  const auto size = [&](std::size_t storage) {
    return std::max(alignment, round_up(graph.storages[storage].bytes, alignment));
  };
  std::vector<std::vector<std::size_t>> begins(graph.nodes.size()), ends(graph.nodes.size());
  std::vector<Allocation> allocations;
  for (std::size_t i = 0; i < graph.storages.size(); ++i) {
    const Lifetime life = lifetimes[i];
    if (!wanted[i] || life.last < life.first) continue;
    allocations.push_back({i, life, size(i)});
    begins[index(life.first)].push_back(i);
    if (index(life.last) < ends.size()) ends[index(life.last)].push_back(i);
  }
  Holes holes;
  for (std::size_t node = 0; node < graph.nodes.size(); ++node) {
    for (const std::size_t storage : begins[node])
      plan.offsets[storage] = holes.take(size(storage));
    for (const std::size_t storage : ends[node])
      holes.give_back(plan.offsets[storage], size(storage));
  }
  plan.bytes = holes.end();
  // On a CPU, memory that was just freed is still in the cache, and buckets lie outside the block.
  if (graph.target == Target::cpu) return plan;
  return pack_offline(std::move(allocations), std::move(plan));
}

}  // namespace teson::graph
