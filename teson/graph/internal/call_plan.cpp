#include "teson/graph/internal/call_plan.h"

#include <string_view>

#include "teson/base/contains.h"
#include "teson/graph/calls.h"
#include "teson/graph/internal/find_operator.h"
#include "teson/graph/internal/functional.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/parallel/mesh_operators.h"

namespace teson::graph {
namespace {

// The out= forms of mse_loss and its like first grow their result to hold the unreduced loss.
bool reduces_in_its_result(const Graph& graph, const Node& node) {
  return node.op->schema().argumentIndexWithName("reduction") && node.results.size() == 1 &&
         graph.at(node.results.front()).sizes.empty();
}

}  // namespace

PlannedCall plan_call(const Graph& graph, std::size_t place) {
  const Node& node = graph.nodes[place];
  PlannedCall call{.node = place};
  if (!node.op || communicates(node)) return call;
  if (!node.adds_to.empty()) {
    call.op = node.op;
  } else if (copied_argument(node)) {
    call.op = find_operator("aten::copy_");
  } else {
    const bool all_defined = !contains(node.results, no_value);
    if (all_defined && !reduces_in_its_result(graph, node)) call.op = writing_to_results(*node.op);
    call.allocates = !call.op.has_value();
    if (call.allocates) call.op = node.op;
  }
  return call;
}

std::optional<std::size_t> copied_argument(const Node& node) {
  const std::string_view name = node.op->operator_name().name;
  if (name == "aten::clone" || name == "aten::_to_copy") return 0;
  if (name == "aten::copy") return 1;
  return std::nullopt;
}

CallPlan::CallPlan(const Graph& graph) : lives(lifetimes(graph)) {
  for (std::size_t i = 0; i < graph.nodes.size(); ++i) {
    if (computes(graph, graph.nodes[i])) calls.push_back(plan_call(graph, i));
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
