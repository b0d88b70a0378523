#include "teson/graph/dry_run.h"

#include <algorithm>
#include <numeric>
#include <vector>

#include "teson/base/module_name.h"
#include "teson/graph/internal/call_plan.h"
#include "teson/graph/internal/call_work.h"
#include "teson/graph/internal/index.h"

namespace teson::graph {

DryRun dry_run(const Graph& graph) {
  const CallPlan plan(graph);
  DryRun found{.arena_bytes = plan.memory.bytes};
  for (const PlannedCall& call : plan.calls) {
    if (call.op) found.operators.insert(c10::toString(call.op->operator_name()));
    found.work += work_of(graph, graph.nodes[call.node]);
  }
  std::vector<std::int64_t> live(graph.nodes.size() + 2);
  for (std::size_t i = 0; i < graph.storages.size(); ++i) {
    const Storage& storage = graph.storages[i];
    const Lifetime life = plan.lives[i];
    if (storage.place == Place::constant || storage.place == Place::input)
      found.constant_bytes += storage.bytes;
    if (storage.place != Place::plan || plan.memory.offsets[i] >= 0 || life.last < life.first)
      continue;
    live[index(life.first)] += storage.bytes;
    live[index(life.last) + 1] -= storage.bytes;
  }
  std::partial_sum(live.begin(), live.end(), live.begin());
  for (const PlannedCall& call : plan.calls)
    live[call.node] += workspace_of(graph, graph.nodes[call.node]);
  found.allocated_bytes = std::ranges::max(live);
  return found;
}

std::map<std::string, std::int64_t> saved_bytes_by_block(const Graph& graph) {
  std::map<std::string, std::int64_t> saved;
  const std::vector<Lifetime> lives = lifetimes(graph);
  for (std::size_t i = 0; i < lives.size(); ++i) {
    if (lives[i].last < lives[i].first) continue;
    const Storage& storage = graph.storages[i];
    const Node& maker = graph.nodes[index(lives[i].first)];
    if (storage.place == Place::saved ||
        (storage.place == Place::plan && spans_phases(graph, lives[i])))
      saved[std::string(block_of(maker.module))] += storage.bytes;
  }
  return saved;
}

}  // namespace teson::graph
