#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "teson/base/contains.h"
#include "teson/graph/graph.h"
#include "teson/graph/internal/find_operator.h"
#include "teson/graph/passes.h"

namespace teson::graph {
namespace {

class NormWidening {
 public:
  explicit NormWidening(Graph& graph) : graph_(graph) {}

  bool run() {
    bool changed = false;
    for (Node& node : std::exchange(graph_.nodes, {})) {
      const std::string name = node.name();
      if (!contains(name, "native_layer_norm") && !contains(name, "native_batch_norm")) {
        graph_.nodes.push_back(std::move(node));
        continue;
      }
      widen(std::move(node));
      changed = true;
    }
    if (changed) remove_unread(graph_);
    return changed;
  }

 private:
  bool is_narrow(ValueId value) const {
    return value != no_value && c10::isReducedFloatingType(graph_.at(value).dtype);
  }

  void add(const Node& norm, const char* name, const char* overload, std::vector<Argument> first,
           ValueId result) {
    Node node{.op = find_operator(name, overload),
              .arguments = std::move(first),
              .results = {result},
              .phase = norm.phase,
              .module = norm.module};
    node.arguments.push_back(Argument::number(graph_.at(result).dtype));
    const auto& declared = node.op->schema().arguments();
    while (node.arguments.size() < declared.size())
      node.arguments.push_back(Argument::number(*declared[node.arguments.size()].default_value()));
    graph_.nodes.push_back(std::move(node));
  }

  ValueId widened(const Node& norm, ValueId value) {
    if (const auto known = wide_.find(value); known != wide_.end()) return known->second;
    const ValueId wide = graph_.add_value(graph_.at(value).sizes, at::kFloat);
    add(norm, "aten::_to_copy", "", {Argument::of(value)}, wide);
    return wide;
  }

  void widen(Node node) {
    for (Argument& argument : node.arguments) {
      for (ValueId& value : argument.values)
        if (is_narrow(value)) value = widened(node, value);
    }
    const Node norm = node;
    for (ValueId& result : node.results) {
      if (result != no_value && graph_.at(result).elements() == 0) result = no_value;
      if (is_narrow(result)) result = graph_.add_value(graph_.at(result).sizes, at::kFloat);
    }
    const std::vector<ValueId> results = node.results;
    graph_.nodes.push_back(std::move(node));
    for (std::size_t i = 0; i < results.size(); ++i) {
      const ValueId before = norm.results[i];
      if (results[i] == before) continue;
      if (results[i] == no_value) {
        // A GPU's backward kernel also takes empty statistics to mean the running ones.
        add(norm, "aten::empty", "memory_format", {Argument::number(graph_.at(before).sizes)},
            before);
        continue;
      }
      add(norm, "aten::_to_copy", "", {Argument::of(results[i])}, before);
      if (i > 0) wide_[before] = results[i];
    }
  }

  Graph& graph_;
  std::unordered_map<ValueId, ValueId> wide_;  // statistics, which reach the backward pass in fp32
};

}  // namespace

bool widen_norms(Graph& graph) {
  return NormWidening(graph).run();
}

}  // namespace teson::graph
