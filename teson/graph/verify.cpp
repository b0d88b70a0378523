#include "teson/graph/verify.h"

#include <string_view>
#include <vector>

#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/graph/internal/geometry.h"
#include "teson/graph/internal/index.h"

namespace teson::graph {
namespace {

class Verifier {
 public:
  explicit Verifier(const Graph& graph) : graph_(graph), made_(graph.values.size()) {}

  Result<void> run() {
    for (std::size_t i = 0; i < graph_.values.size(); ++i) {
      const Value& value = graph_.values[i];
      const auto storage = index(value.storage);
      if (storage >= graph_.storages.size() || value.strides.size() != value.sizes.size() ||
          static_cast<std::int64_t>(bytes_of(value)) > graph_.storages[storage].bytes)
        return fail(ErrorKind::failed, fmt::format("%{} does not lie within its storage", i));
      // Views of it too: its contents are always there.
      made_[i] = graph_.storages[storage].place != Place::plan;
    }
    for (const Node& node : graph_.nodes) {
      if (const std::string_view fault = fault_of(node); !fault.empty())
        return fail(ErrorKind::failed, fmt::format("{}: {}{}{}", fault, to_string(graph_, node),
                                                   node.module.empty() ? "" : " in ", node.module));
    }
    if (graph_.outputs.empty()) return fail(ErrorKind::failed, "the graph has no output");
    for (const Output& output : graph_.outputs) {
      if (!known(output.value) || !made_[index(output.value)])
        return fail(ErrorKind::failed, fmt::format("output {} is never made", output.name));
    }
    return {};
  }

 private:
  bool known(ValueId value) const { return value >= 0 && index(value) < graph_.values.size(); }

  std::string_view fault_of(const Node& node) {
    if (!node.collective && node.op.has_value() == (node.kernel != nullptr))
      return "neither operator nor kernel";
    if (node.op && node.op->schema().arguments().size() != node.arguments.size())
      return "a wrong number of arguments";
    if (node.results.empty() && node.adds_to.empty() && !node.collective)
      return "a node without results";
    for (const Argument& argument : node.arguments) {
      if (node.kernel && (argument.is_constant() || argument.list)) return "a kernel takes values";
      for (const ValueId value : argument.values) {
        if (value == no_value && argument.list) continue;
        if (!known(value)) return "an unknown argument";
        if (!made_[index(value)]) return "an argument is not made yet";
        if (graph_.storage_of(value).place == Place::gradient && !contains(node.adds_to, value))
          return "a gradient is read";
      }
    }
    for (const ValueId gradient : node.adds_to) {
      if (!known(gradient) || graph_.storage_of(gradient).place != Place::gradient)
        return "it adds to what is no gradient";
    }
    const bool view = is_view(graph_, node);
    for (const ValueId result : node.results) {
      if (result == no_value) continue;
      if (!known(result)) return "an unknown result";
      const Place place = graph_.storage_of(result).place;
      const bool outside = place != Place::plan;
      if (outside && !view && place != Place::saved) return "it writes to memory outside the plan";
      if (!outside && made_[index(result)]) return "a result is made twice";
      made_[index(result)] = true;
    }
    return {};
  }

  const Graph& graph_;
  std::vector<bool> made_;
};

}  // namespace

Result<void> verify(const Graph& graph) {
  return Verifier(graph).run();
}

}  // namespace teson::graph
