#include <algorithm>
#include <deque>
#include <map>
#include <span>
#include <string>
#include <unordered_map>
#include <unordered_set>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/graph/gpu/gpu_region.h"
#include "teson/graph/graph.h"
#include "teson/graph/internal/grouping.h"
#include "teson/graph/internal/modules.h"
#include "teson/graph/internal/translate.h"
#include "teson/graph/loops.h"
#include "teson/graph/passes.h"
#include "teson/graph/region.h"

namespace teson::graph {
namespace {

// One group as a region: what its nodes read comes from within, or becomes an argument.
class Assembly final : public RegionInMaking {
 public:
  Assembly(const Graph& in, const Grouping& grouping, const Grouping::Group& group)
      : RegionInMaking(in, grouping.makers(), RegionBuilder(group.rows, group.columns)),
        grouping_(grouping),
        group_(group) {}

  Variable read(ValueId value, std::span<const std::int64_t> shape) override {
    if (graph.target == Target::gpu) repeat_if_cheap(value);
    if (const auto made = made_.find(grouping_.reshaped(value)); made != made_.end())
      return graph.at(value).dtype == at::kBFloat16 ? rounded(*made) : made->second;
    const auto [known, first] =
        arguments_.try_emplace({value, {shape.begin(), shape.end()}}, no_variable);
    if (first) {
      node.arguments.push_back(Argument::of(value));
      known->second = builder.input(graph.at(value), shape);
    }
    return known->second;
  }

  Variable read_columns(ValueId value) override {
    Value column = graph.at(value);
    column.sizes.push_back(1);
    column.strides.push_back(1);
    node.arguments.push_back(Argument::of(value));
    return builder.input(column, column.sizes);
  }

  void put(const Node& part) {
    if (part.adds_to.empty()) {
      made_[part.results[0]] = add(part);
    } else {
      builder.add_to(made_.at(grouping_.reshaped(part.arguments[1].values[0])));
      node.adds_to.push_back(part.adds_to[0]);
    }
    names_.push_back(part.op->operator_name().name.substr(sizeof("aten::") - 1));
  }

  void output(ValueId value) {
    builder.output(made_.at(value), graph.at(value));
    node.results.push_back(value);
  }

  std::string name() const { return fmt::format("region[{}]", fmt::join(names_, " ")); }

  Node node;

 private:
  // Computing a cast or a scaled copy again is faster than passing it through a GPU's memory.
  void repeat_if_cheap(ValueId value) {
    const Value& wanted = graph.at(value);
    if (made_.contains(value) || wanted.sizes.empty() || wanted.sizes.back() != group_.columns ||
        wanted.elements() != group_.rows * group_.columns)
      return;
    const Phase phase = graph.nodes[group_.places.back()].phase;
    if (const Node* const maker = grouping_.cheap_maker(value, phase)) put(*maker);
  }

  // As it is for those who read it from memory: so it has the same bits wherever it is computed.
  Variable rounded(const std::pair<const ValueId, Variable>& made) {
    const auto [known, first] = rounded_.try_emplace(made.first, no_variable);
    if (first) known->second = builder.apply(Operation::round_to_bf16, {made.second});
    return known->second;
  }

  const Grouping& grouping_;
  const Grouping::Group& group_;
  std::map<std::pair<ValueId, std::vector<std::int64_t>>, Variable> arguments_;
  std::unordered_map<ValueId, Variable> made_, rounded_;
  std::vector<std::string> names_;
};

// The module of the first node that reads a parameter, such as a norm's weight; or empty.
std::string parameter_module(const Graph& graph, std::span<const std::size_t> places) {
  for (const std::size_t place : places) {
    const Node& node = graph.nodes[place];
    if (parameter_of(graph, node) != nullptr) return node.module;
  }
  return "";
}

}  // namespace

bool fuse(Graph& graph) {
  const Loops* const fast = loops();
  if (graph.target == Target::cpu && fast == nullptr) return false;
  const Grouping grouping(graph);
  std::deque<Assembly> assemblies;
  std::unordered_set<ValueId> between_regions;
  for (const Grouping::Group& group : grouping.groups()) {
    Assembly& region = assemblies.emplace_back(graph, grouping, group);
    for (const std::size_t place : group.places)
      region.put(graph.nodes[place]);
    for (const ValueId value : operands_of(region.node))
      between_regions.insert(grouping.viewed(value));
  }
  std::vector<std::pair<const Grouping::Group*, Node>> regions;
  for (const Grouping::Group& group : grouping.groups()) {
    Assembly& region = assemblies[regions.size()];
    for (const std::size_t place : group.places) {
      const Node& part = graph.nodes[place];
      if (part.adds_to.empty() &&
          (grouping.leaves_regions(part.results[0]) || between_regions.contains(part.results[0])))
        region.output(part.results[0]);
    }
    std::int64_t scratch = region.builder.scratch();
    if (graph.target == Target::gpu) {
      const auto kernel =
          std::make_shared<gpu::GpuRegion>(region.builder.description(), region.name());
      scratch = kernel->scratch();
      region.node.kernel = kernel;
    } else {
      region.node.kernel = region.builder.build(*fast, region.name());
    }
    if (scratch > 0) region.node.results.push_back(graph.add_value({scratch}, at::kFloat));
    region.node.module = parameter_module(graph, group.places);
    regions.emplace_back(&group, std::move(region.node));
  }
  // Not before all are made: groups are told apart by the nodes that they replace.
  for (auto& [group, node] : regions)
    replace_group(graph, group->places, std::move(node));
  // A region may now stand after its readers, and would then seem unread.
  if (sort_nodes(graph)) remove_unread(graph);
  return !regions.empty();
}

}  // namespace teson::graph
