#include "teson/graph/internal/modules.h"

#include "teson/graph/module_names.h"

namespace teson::graph {

const Storage* parameter_of(const Graph& graph, const Node& node) {
  for (const ValueId value : operands_of(node)) {
    const Storage& storage = graph.storage_of(value);
    if (storage.place == Place::parameter) return &storage;
  }
  return nullptr;
}

void name_modules(Graph& graph, const std::vector<std::int64_t>& origins) {
  std::vector<Node>& nodes = graph.nodes;
  std::size_t last = 0;  // one past the last node that reads a parameter
  std::string module;
  for (std::size_t i = 0; i < nodes.size() && nodes[i].phase == Phase::forward; ++i) {
    const Storage* const parameter = parameter_of(graph, nodes[i]);
    if (parameter == nullptr) continue;
    const std::string next = module_of(parameter->name);
    for (; last < i; ++last)
      nodes[last].module = common_module(module, next);
    nodes[i].module = module = next;
    last = i + 1;
  }
  for (std::size_t i = 0; i < nodes.size(); ++i) {
    Node& node = nodes[i];
    if (node.phase == Phase::forward) continue;
    if (!node.adds_to.empty()) {
      node.module = module_of(graph.storage_of(node.adds_to.front()).name);
    } else if (origins[i] >= 0) {
      node.module = nodes[static_cast<std::size_t>(origins[i])].module;
    } else if (i > 0 && nodes[i - 1].phase == Phase::backward) {
      node.module = nodes[i - 1].module;
    }
  }
}

std::string last_parameter(const Graph& graph) {
  for (auto node = graph.nodes.rbegin(); node != graph.nodes.rend(); ++node)
    if (const Storage* const parameter = parameter_of(graph, *node)) return parameter->name;
  return {};
}

}  // namespace teson::graph
