#include <algorithm>
#include <sstream>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/graph/graph.h"
#include "teson/graph/shapes_text.h"

namespace teson::graph {
namespace {

std::string_view short_name(at::ScalarType dtype) {
  switch (dtype) {
    case at::kFloat:
      return "f32";
    case at::kDouble:
      return "f64";
    case at::kBFloat16:
      return "bf16";
    case at::kHalf:
      return "f16";
    case at::kLong:
      return "i64";
    case at::kInt:
      return "i32";
    case at::kBool:
      return "bool";
    default:
      return c10::toString(dtype);
  }
}

// What stands for a value where it is used: its number, or the name of what lies outside the plan.
std::string use(const Graph& graph, ValueId value) {
  if (value == no_value) return "none";
  const Storage& storage = graph.storage_of(value);
  switch (storage.place) {
    case Place::gradient:
      return fmt::format("gradient({})", storage.name);
    case Place::input:
    case Place::parameter:
      // Views of a parameter have numbers of their own.
      if (graph.at(value).contiguous() && graph.at(value).offset == 0 &&
          graph.at(value).elements() * element_bytes(graph.at(value).dtype) == storage.bytes)
        return storage.name;
      return fmt::format("%{}", value);
    default:
      return fmt::format("%{}", value);
  }
}

std::string text_of(const c10::IValue& constant) {
  if (constant.isTensor()) {
    const at::Tensor& tensor = constant.toTensor();
    if (!tensor.defined()) return "none";
    std::ostringstream text;
    if (tensor.numel() == 1) {
      text << c10::IValue(tensor.item());
    } else {
      text << "tensor" << tensor.sizes();
    }
    return text.str();
  }
  if (constant.isGenerator()) return "generator";
  std::ostringstream text;
  text << constant;
  return text.str() == "None" ? "none" : text.str();
}

std::string text_of(const Graph& graph, const Argument& argument) {
  if (argument.is_constant()) return text_of(argument.constant);
  std::vector<std::string> uses;
  for (const ValueId value : argument.values)
    uses.push_back(use(graph, value));
  return argument.list ? fmt::format("[{}]", fmt::join(uses, ", ")) : uses.front();
}

bool within(std::string_view module, std::string_view outer) {
  return outer.empty() || (module.starts_with(outer) &&
                           (module.size() == outer.size() || module[outer.size()] == '.'));
}

}  // namespace

std::string to_string(const Value& value) {
  return fmt::format("{}[{}]", short_name(value.dtype), fmt::join(value.sizes, ", "));
}

std::string to_string(const Graph& graph, const Node& node) {
  std::vector<std::string> results, arguments;
  for (const ValueId result : node.results) {
    results.push_back(
        result == no_value ? "none" : fmt::format("%{} {}", result, to_string(graph.at(result))));
  }
  if (node.collective) arguments.push_back(fmt::format("bucket {}", node.collective->bucket));
  for (const Argument& argument : node.arguments)
    arguments.push_back(text_of(graph, argument));
  // Trailing nones are defaults that nobody wants to read.
  while (!arguments.empty() && arguments.back() == "none")
    arguments.pop_back();
  if (node.kernel) {
    for (const ValueId gradient : node.adds_to)
      arguments.push_back("into " + use(graph, gradient));
  }
  return fmt::format("{}{}{}({})", fmt::join(results, ", "), results.empty() ? "" : " = ",
                     node.name(), fmt::join(arguments, ", "));
}

std::string to_string(const Graph& graph, std::string_view module) {
  std::string text;
  const Node* previous = nullptr;
  for (const Node& node : graph.nodes) {
    if (node.empty() || !within(node.module, module)) continue;
    if (previous == nullptr || previous->module != node.module || previous->phase != node.phase) {
      text += fmt::format("{}:{}\n", node.module.empty() ? "the whole model" : node.module,
                          node.phase == Phase::backward ? " backward" : "");
    }
    text += fmt::format("  {}\n", to_string(graph, node));
    previous = &node;
  }
  return text;
}

std::string shapes_text(std::span<const Value> values) {
  constexpr std::size_t shown_max = 4;
  std::vector<std::string> shapes;
  for (const Value& value : values.first(std::min(values.size(), shown_max)))
    shapes.push_back(fmt::format("{}[{}]", short_name(value.dtype), fmt::join(value.sizes, ", ")));
  if (values.size() > shown_max) shapes.emplace_back("…");
  return fmt::format("{}", fmt::join(shapes, " "));
}

}  // namespace teson::graph
