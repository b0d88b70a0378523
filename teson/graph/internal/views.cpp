#include "teson/graph/internal/views.h"

#include "teson/graph/internal/index.h"

namespace teson::graph {

bool shows_one(const Graph& graph, const Node& node) {
  return is_view(graph, node) && !node.arguments[0].list;
}

ValueId viewed(const Graph& graph, const std::vector<std::int32_t>& makers, ValueId value) {
  while (true) {
    const std::int32_t maker = makers[index(value)];
    if (maker < 0) return value;
    const Node& node = graph.nodes[index(maker)];
    if (!shows_one(graph, node)) return value;
    value = node.arguments[0].values[0];
  }
}

}  // namespace teson::graph
