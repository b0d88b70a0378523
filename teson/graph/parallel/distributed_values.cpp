#include "teson/graph/parallel/distributed_values.h"

#include <algorithm>
#include <iterator>
#include <utility>

#include <ATen/core/List.h>
#include <c10/util/strides.h>

#include "teson/base/append.h"
#include "teson/graph/internal/geometry.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/internal/recorder.h"
#include "teson/graph/parallel/signature.h"

namespace teson::graph {

DistributedValues::DistributedValues(const Graph& graph, const Submesh& submesh,
                                     const std::map<std::string, ParameterSplit>& parameters,
                                     Recorder& recorder)
    : graph_(graph),
      submesh_(submesh),
      parameters_(parameters),
      recorder_(recorder),
      makers_(makers(graph)),
      forms_(graph.values.size()) {}

void DistributedValues::set(ValueId value, at::Tensor tensor, Placement home) {
  if (value != no_value) forms_[index(value)] = {home, {{home, std::move(tensor)}}};
}

DistributedValues::Forms& DistributedValues::forms_of(ValueId value) {
  if (forms_[index(value)].tensors.empty()) add_given(value);
  return forms_[index(value)];
}

// What no node makes: the input, a constant, a parameter or a gradient.
void DistributedValues::add_given(ValueId value) {
  const Storage& storage = graph_.storage_of(value);
  Value geometry = graph_.at(value);
  if (storage.place == Place::constant)
    return set(value, tensor_over(storage.constant.storage(), c10::DispatchKey::CPU, geometry), {});
  const bool is_split = storage.place != Place::input && submesh_.axis == Axis::tensor;
  const ParameterSplit split = is_split ? parameters_.at(storage.name) : ParameterSplit();
  const Placement stored = is_split ? Placement::split(split.dimension) : Placement();
  if (is_split) {
    geometry.sizes[index(split.dimension)] /= submesh_.parts;
    const auto strides = c10::contiguous_strides(geometry.sizes);
    geometry.strides.assign(strides.begin(), strides.end());
  }
  const at::Tensor like =
      tensor_over(empty_storage(bytes_of(geometry), c10::kMeta), c10::DispatchKey::Meta, geometry);
  if (storage.place == Place::gradient) {
    return set(value, recorder_.gradient(storage.name, storage.position, like),
               is_split ? stored : Placement::partial());
  }
  const Placement home = split.is_planned ? stored : Placement();
  set(value, submesh_.redistribute(recorder_.stand_in(storage, like), stored, home), home);
}

// NOLINTNEXTLINE(misc-no-recursion): through views
at::Tensor DistributedValues::as(ValueId value, Placement placement) {
  Forms& forms = forms_of(value);
  if (!forms.tensors.contains(placement)) forms.tensors[placement] = convert(value, placement);
  if (forms.home.is_partial()) forms.home = placement;
  return forms.tensors[placement];
}

void DistributedValues::move_home(ValueId value, Placement placement) {
  as(value, placement);
  forms_of(value).home = placement;
}

// NOLINTNEXTLINE(misc-no-recursion)
at::Tensor DistributedValues::convert(ValueId value, Placement placement) {
  Forms& forms = forms_of(value);
  if (const auto found = forms.tensors.find({}); found != forms.tensors.end())
    return submesh_.redistribute(found->second, {}, placement);
  // All views of a tensor share one all-gather.
  if (const std::int32_t maker = makers_[index(value)]; maker >= 0 && placement.is_replicated()) {
    const Node& node = graph_.nodes[index(maker)];
    if (is_reshape(node) || is_permutation(node)) {
      const ValueId source = node.arguments[0].values[0];
      if (home(source).is_split() && is_reshape(node))
        return as(source, {}).reshape(graph_.at(value).sizes);
      if (home(source).is_split()) return call_with(node, {as(source, {})}).front();
    }
  }
  return submesh_.redistribute(forms.tensors[forms.home], forms.home, placement);
}

std::vector<at::Tensor> call_with(const Node& node, const std::vector<at::Tensor>& operands,
                                  const std::vector<std::int64_t>* sizes) {
  // These have demands on their operand's layout.
  if (node.name() == "mesh::all_to_all") return {all_to_all(operands[0], axis_of(node))};
  if (node.name() == "mesh::all_gather") {
    const auto parts = static_cast<int>(node.arguments[2].constant.toInt());
    return {all_gather(operands[0], axis_of(node), parts)};
  }
  auto operand = operands.begin();
  torch::jit::Stack stack;
  for (std::size_t i = 0; i < node.arguments.size(); ++i) {
    const Argument& argument = node.arguments[i];
    const c10::Argument& declared = node.op->schema().arguments()[i];
    if (argument.is_constant()) {
      const bool gives_sizes = declared.name() == "size" || declared.name() == "input_sizes";
      stack.push_back(gives_sizes && sizes != nullptr ? c10::IValue(*sizes) : argument.constant);
    } else if (!argument.list) {
      stack.emplace_back(*operand++);
    } else {
      c10::impl::GenericList list(declared.type()->containedType(0));
      for (const ValueId value : argument.values)
        list.push_back(value == no_value ? c10::IValue() : c10::IValue(*operand++));
      stack.emplace_back(std::move(list));
    }
  }
  node.op->callBoxed(stack);
  std::vector<at::Tensor> results;
  for (const c10::IValue& result : stack) {
    if (result.isTensor()) results.push_back(result.toTensor());
    if (result.isTensorList()) append(results, result.toTensorVector());
  }
  return results;
}

}  // namespace teson::graph
