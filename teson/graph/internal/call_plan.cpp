#include "teson/graph/internal/call_plan.h"

#include <algorithm>
#include <string_view>

#include "teson/graph/calls.h"
#include "teson/graph/internal/functional.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/parallel/mesh_operators.h"

namespace teson::graph {
namespace {

PlannedCall plan_call(const Node& node, std::size_t place) {
  PlannedCall call{.node = place};
  if (!node.op || communicates(node)) return call;
  if (!node.adds_to.empty()) {
    call.op = node.op;
  } else if (copied_argument(node)) {
    call.op = c10::Dispatcher::singleton().findSchemaOrThrow("aten::copy_", "");
  } else {
    const bool all_defined =
        std::find(node.results.begin(), node.results.end(), no_value) == node.results.end();
    call.op = all_defined ? writing_to_results(*node.op) : std::nullopt;
    call.allocates = !call.op.has_value();
    if (call.allocates) call.op = node.op;
  }
  return call;
}

}  // namespace

std::optional<std::size_t> copied_argument(const Node& node) {
  const std::string_view name = node.op->operator_name().name;
  if (name == "aten::clone" || name == "aten::_to_copy") return 0;
  if (name == "aten::copy") return 1;
  return std::nullopt;
}

CallPlan::CallPlan(const Graph& graph) : lives(lifetimes(graph)) {
  for (std::size_t i = 0; i < graph.nodes.size(); ++i) {
    if (computes(graph, graph.nodes[i])) calls.push_back(plan_call(graph.nodes[i], i));
  }
  std::vector<bool> planned(graph.storages.size());
  for (std::size_t i = 0; i < planned.size(); ++i)
    planned[i] = graph.storages[i].place == Place::plan;
  for (const PlannedCall& call : calls) {
    if (!call.allocates) continue;
    for (const ValueId result : graph.nodes[call.node].results)
      if (result != no_value) planned[index(graph.at(result).storage)] = false;
  }
  memory = plan_memory(graph, lives, planned);
}

}  // namespace teson::graph
