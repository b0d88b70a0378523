#include <string>

#include "teson/graph/graph.h"
#include "teson/graph/internal/find_operator.h"
#include "teson/graph/passes.h"

namespace teson::graph {

bool flash_attention(Graph& graph) {
  bool changed = false;
  for (Node& node : graph.nodes) {
    const std::string name = node.name();
    if (!name.starts_with("aten::_scaled_dot_product_flash_attention_for_cpu")) continue;
    const bool backward = name.ends_with("_backward");
    const auto ours = c10::Dispatcher::singleton().findSchema(
        {backward ? "teson::flash_attention_backward" : "teson::flash_attention", ""});
    const auto length = [&](std::size_t which) {
      return graph.at(node.arguments[which + (backward ? 1 : 0)].values[0]).sizes[2];
    };
    // The tensors are followed by dropout_p, is_causal, attn_mask and scale.
    const auto options = node.arguments.end() - 4;
    if (!ours || options[0].constant.toDouble() != 0 || !options[1].constant.toBool() ||
        !options[2].is_none() || length(0) != length(1))
      continue;
    options[1] = Argument::number({});  // no documents
    options[2] = Argument::number(0);   // no window
    node.arguments.erase(options);
    node.op = ours;
    changed = true;
  }
  return changed;
}

bool balance_attention(Graph& graph) {
  bool changed = false;
  for (Node& node : graph.nodes) {
    constexpr std::size_t host_positions = 6;
    if (node.name() != "teson::flash_attention_backward" ||
        node.arguments[host_positions].is_none())
      continue;
    node.op = find_operator("teson::flash_attention_backward", "balanced");
    changed = true;
  }
  return changed;
}

}  // namespace teson::graph
