#include "teson/graph/gpu/save_in_shard.h"

#include <algorithm>
#include <vector>

#include "teson/graph/internal/call_plan.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/internal/round_up.h"

namespace teson::graph::gpu {
namespace {

// By node: the bytes at the start of the shard that no reduce-scatter has been given so far.
std::vector<std::int64_t> unwritten_bytes(const Graph& graph, const plan::Sharding& sharding) {
  std::vector<std::int64_t> bytes;
  std::int64_t elements = sharding.shard_cuts.back();
  for (const Node& node : graph.nodes) {
    if (node.collective && node.collective->kind == Collective::Kind::reduce_scatter)
      elements = std::min(elements, sharding.shard_cuts[node.collective->bucket]);
    bytes.push_back(elements * std::int64_t{sizeof(float)});
  }
  return bytes;
}

}  // namespace

std::int64_t save_in_shard(Graph& graph, const plan::Sharding& sharding) {
  const bool is_stage = std::ranges::count(graph.storages, Place::saved, &Storage::place) > 0;
  if (is_stage || sharding.shard_cuts.empty()) return 0;
  const std::vector<Lifetime> lives = lifetimes(graph);
  std::vector<std::size_t> saved;
  for (std::size_t i = 0; i < lives.size(); ++i) {
    if (graph.storages[i].place == Place::plan && spans_phases(graph, lives[i]) &&
        !plan_call(graph, index(lives[i].first)).allocates)
      saved.push_back(i);
  }
  std::ranges::stable_sort(saved, std::greater(), [&](std::size_t i) { return lives[i].last; });
  const std::vector<std::int64_t> unwritten = unwritten_bytes(graph, sharding);
  std::int64_t top = 0;
  for (const std::size_t i : saved) {
    Storage& storage = graph.storages[i];
    if (storage.bytes == 0 || top + storage.bytes > unwritten[index(lives[i].last)]) continue;
    storage.place = Place::saved;
    storage.position = top;
    top += round_up(storage.bytes, gpu_alignment);
  }
  return top;
}

}  // namespace teson::graph::gpu
