#include <optional>
#include <string>
#include <unordered_map>
#include <vector>

#include <fmt/format.h>

#include "teson/graph/internal/index.h"
#include "teson/graph/passes.h"

namespace teson::graph {
namespace {

// Lets `to` take the place of `from`, which holds the same numbers in the same order. Views of the
// one become views of the other.
void merge(Graph& graph, ValueId from, ValueId to) {
  const std::int32_t old = graph.at(from).storage, storage = graph.at(to).storage;
  const std::int64_t shift = graph.at(to).offset - graph.at(from).offset;
  for (Value& value : graph.values) {
    if (value.storage != old) continue;
    value.storage = storage;
    value.offset += shift;
  }
  for (Node& node : graph.nodes) {
    for (Argument& argument : node.arguments) {
      for (ValueId& value : argument.values)
        if (value == from) value = to;
    }
  }
  for (Output& output : graph.outputs)
    if (output.value == from) output.value = to;
}

bool same_layout(const Value& a, const Value& b) {
  return a.dtype == b.dtype && a.sizes == b.sizes && a.strides == b.strides;
}

// What a node copies without changing it: nobody writes to a value, so the original will do.
ValueId needless_copy_of(const Graph& graph, const Node& node) {
  if (!node.op || node.results.size() != 1 || node.results.front() == no_value) return no_value;
  const std::string& name = node.op->operator_name().name;
  if (name != "aten::clone" && name != "aten::_to_copy") return no_value;
  const ValueId original = node.arguments.front().values.front();
  return same_layout(graph.at(original), graph.at(node.results.front())) ? original : no_value;
}

std::optional<std::string> identity_of(const c10::IValue& constant) {
  if (constant.isNone()) return "none";
  if (constant.isBool()) return constant.toBool() ? "true" : "false";
  if (constant.isInt()) return fmt::format("{}", constant.toInt());
  if (constant.isDouble()) return fmt::format("{:a}", constant.toDouble());
  if (constant.isIntList()) {
    std::string text = "[";
    for (const std::int64_t number : constant.toIntVector())
      text += fmt::format("{},", number);
    return text + "]";
  }
  if (!constant.isTensor() || !constant.toTensor().defined() || constant.toTensor().numel() != 1 ||
      constant.toTensor().is_complex())
    return std::nullopt;
  const at::Tensor& tensor = constant.toTensor();
  return fmt::format("{}{}({:a})",
                     tensor.unsafeGetTensorImpl()->is_wrapped_number() ? "number " : "",
                     c10::toString(tensor.scalar_type()), tensor.item<double>());
}

// Equal for nodes that compute the same; none: not to be compared.
std::optional<std::string> identity_of(const Node& node) {
  if (!node.op || node.random || !node.adds_to.empty()) return std::nullopt;
  std::string text = node.name();
  for (const Argument& argument : node.arguments) {
    text += ';';
    if (argument.is_constant()) {
      const auto constant = identity_of(argument.constant);
      if (!constant) return std::nullopt;
      text += *constant;
    }
    for (const ValueId value : argument.values)
      text += fmt::format("%{}", value);
  }
  return text;
}

bool remove_copies_and_repetitions(Graph& graph) {
  bool changed = false;
  std::unordered_map<std::string, std::vector<ValueId>> known;
  for (Node& node : graph.nodes) {
    if (node.empty() || is_view(graph, node)) continue;
    if (const ValueId original = needless_copy_of(graph, node); original != no_value) {
      merge(graph, node.results.front(), original);
      node = {};
      changed = true;
      continue;
    }
    const auto identity = identity_of(node);
    if (!identity) continue;
    const auto [earlier, first] = known.try_emplace(*identity, node.results);
    if (first) continue;
    for (std::size_t i = 0; i < node.results.size(); ++i)
      if (node.results[i] != no_value) merge(graph, node.results[i], earlier->second[i]);
    node = {};
    changed = true;
  }
  return changed;
}

}  // namespace

bool remove_unread(Graph& graph) {
  bool changed = false;
  std::vector<bool> read(graph.values.size());
  for (const Output& output : graph.outputs)
    read[index(output.value)] = true;
  for (auto node = graph.nodes.rbegin(); node != graph.nodes.rend(); ++node) {
    if (node->empty()) continue;
    bool needed = node->random || !node->adds_to.empty();
    for (const ValueId result : node->results)
      needed = needed || (result != no_value && read[index(result)]);
    if (!needed) {
      *node = {};
      changed = true;
      continue;
    }
    for (const Argument& argument : node->arguments) {
      for (const ValueId value : argument.values)
        if (value != no_value) read[index(value)] = true;
    }
  }
  return changed;
}

bool simplify(Graph& graph) {
  const bool fewer = remove_copies_and_repetitions(graph);
  return remove_unread(graph) || fewer;
}

}  // namespace teson::graph
