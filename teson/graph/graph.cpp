#include "teson/graph/graph.h"

#include <array>
#include <functional>
#include <queue>
#include <unordered_map>
#include <utility>

#include "teson/base/check.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/parallel/mesh_operators.h"

namespace teson::graph {
namespace {

// Which nodes must come before each.
std::vector<std::vector<std::size_t>> needs(const Graph& graph) {
  const std::vector<std::int32_t> made_by = makers(graph);
  std::vector<std::vector<std::size_t>> before(graph.nodes.size());
  std::unordered_map<std::int32_t, std::int32_t> last_adder;  // by storage
  std::int32_t last_random = -1;
  for (std::size_t i = 0; i < graph.nodes.size(); ++i) {
    const Node& node = graph.nodes[i];
    const auto here = static_cast<std::int32_t>(i);
    const auto need = [&](std::int32_t other) {
      if (other >= 0 && other != here) before[i].push_back(index(other));
    };
    for (const ValueId value : operands_of(node))
      need(made_by[index(value)]);
    for (const ValueId gradient : node.adds_to) {
      const auto [last, first] = last_adder.try_emplace(graph.at(gradient).storage, here);
      if (!first) need(std::exchange(last->second, here));
    }
    if (node.random || communicates(node)) need(std::exchange(last_random, here));
  }
  return before;
}

}  // namespace

std::int64_t Value::elements() const {
  std::int64_t count = 1;
  for (const std::int64_t size : sizes)
    count *= size;
  return count;
}

bool Value::contiguous() const {
  std::int64_t expected = 1;
  for (std::size_t i = sizes.size(); i-- > 0;) {
    if (sizes[i] != 1 && strides[i] != expected) return false;
    expected *= sizes[i];
  }
  return true;
}

bool Argument::is_none() const {
  return is_constant() &&
         (constant.isNone() || (constant.isTensor() && !constant.toTensor().defined()));
}

const Argument* Node::find_argument(std::string_view name) const {
  const std::optional<int> index = op.value().schema().argumentIndexWithName(name);
  return index ? &arguments[static_cast<std::size_t>(*index)] : nullptr;
}

const Argument& Node::argument(std::string_view name) const {
  const Argument* const found = find_argument(name);
  TESON_CHECK(found != nullptr, name);
  return *found;
}

std::string Node::name() const {
  if (kernel) return kernel->name();
  if (collective) {
    constexpr std::array names = {"all_gather",    "wait_all_gather", "reshard",
                                  "zero_gradient", "reduce_scatter",  "wait_reduce_scatter"};
    return names.at(static_cast<std::size_t>(collective->kind));
  }
  if (!op) return "nothing";
  const c10::OperatorName& name = op->operator_name();
  return name.overload_name.empty() ? name.name : name.name + "." + name.overload_name;
}

ValueId Graph::add_value(std::vector<std::int64_t> sizes, at::ScalarType dtype) {
  Value value{.sizes = std::move(sizes), .strides = {}, .dtype = dtype};
  value.strides.resize(value.sizes.size());
  std::int64_t elements = 1;
  for (std::size_t i = value.sizes.size(); i-- > 0;) {
    value.strides[i] = elements;
    elements *= value.sizes[i];
  }
  value.storage = static_cast<std::int32_t>(storages.size());
  storages.push_back({.place = Place::plan, .bytes = elements * element_bytes(dtype)});
  values.push_back(std::move(value));
  return static_cast<ValueId>(values.size() - 1);
}

std::vector<ValueId> operands_of(const Node& node) {
  std::vector<ValueId> operands;
  for (const Argument& argument : node.arguments) {
    for (const ValueId value : argument.values)
      if (value != no_value) operands.push_back(value);
  }
  return operands;
}

std::vector<std::int32_t> makers(const Graph& graph) {
  std::vector<std::int32_t> places(graph.values.size(), -1);
  for (std::size_t i = 0; i < graph.nodes.size(); ++i) {
    for (const ValueId result : graph.nodes[i].results)
      if (result != no_value) places[index(result)] = static_cast<std::int32_t>(i);
  }
  return places;
}

bool is_view(const Graph& graph, const Node& node) {
  if (!node.op) return false;
  bool any = false;
  for (const ValueId result : node.results) {
    if (result == no_value) continue;
    bool shares = false;
    for (const Argument& argument : node.arguments) {
      for (const ValueId value : argument.values)
        shares |= value != no_value && graph.at(value).storage == graph.at(result).storage;
    }
    if (!shares) return false;
    any = true;
  }
  return any;
}

void replace_group(Graph& graph, std::span<const std::size_t> group, Node node) {
  TESON_CHECK(!group.empty());
  std::size_t last = 0;
  for (const std::size_t place : group)
    last = std::max(last, place);
  node.phase = graph.nodes[last].phase;
  if (node.module.empty()) node.module = graph.nodes[last].module;
  if (node.source.empty()) node.source = graph.nodes[last].source;
  for (const std::size_t place : group)
    graph.nodes[place] = Node{};
  graph.nodes[last] = std::move(node);
}

bool sort_nodes(Graph& graph) {
  const std::vector<std::vector<std::size_t>> before = needs(graph);
  std::vector<std::vector<std::size_t>> after(before.size());
  std::vector<std::size_t> waits(before.size());
  std::priority_queue<std::size_t, std::vector<std::size_t>, std::greater<>> ready;
  for (std::size_t i = 0; i < before.size(); ++i) {
    waits[i] = before[i].size();
    if (waits[i] == 0) ready.push(i);
    for (const std::size_t other : before[i])
      after[other].push_back(i);
  }
  std::vector<std::size_t> order;
  while (!ready.empty()) {
    order.push_back(ready.top());
    ready.pop();
    for (const std::size_t next : after[order.back()])
      if (--waits[next] == 0) ready.push(next);
  }
  if (order.size() != graph.nodes.size()) return false;
  std::vector<Node> sorted;
  for (const std::size_t place : order)
    if (!graph.nodes[place].empty()) sorted.push_back(std::move(graph.nodes[place]));
  graph.nodes = std::move(sorted);
  return true;
}

}  // namespace teson::graph
