#include "teson/cuda/cudnn_graph.h"

#include <iterator>
#include <utility>

#include "teson/base/check.h"

// cuDNN takes the values of every attribute as a void*, also those that are pointers.
// NOLINTBEGIN(bugprone-multi-level-implicit-pointer-conversion)
namespace teson::cuda {
namespace {

using Kind = CudnnApi::Kind;
using Name = CudnnApi::Name;
using Type = CudnnApi::Type;

constexpr auto compute_type = CudnnApi::Data::fp32;
constexpr std::int64_t alignment_bytes = 16;
constexpr std::size_t engine_configs_max = 16;

}  // namespace

CudnnGraph::Layout CudnnGraph::Layout::dense(const Axes& sizes, Data type) {
  return {sizes, {sizes[1] * sizes[2] * sizes[3], sizes[2] * sizes[3], sizes[3], 1}, type};
}

CudnnGraph::Layout CudnnGraph::Layout::transposed() const {
  Layout result = *this;
  std::swap(result.sizes[2], result.sizes[3]);
  std::swap(result.strides[2], result.strides[3]);
  return result;
}

CudnnGraph::Descriptor CudnnGraph::create(Kind kind,
                                          const std::vector<Attribute>& attributes) const {
  void* made = nullptr;
  api_.check(api_.create(kind, &made));
  Descriptor descriptor(made, api_.destroy);
  for (const Attribute& each : attributes)
    api_.check(api_.set(made, each.name, each.type, each.count, each.values));
  return descriptor;
}

void* CudnnGraph::add(Kind kind, const std::vector<Attribute>& attributes) {
  void* const descriptor = descriptors_.emplace_back(create(kind, attributes)).get();
  api_.check(api_.finalize(descriptor));
  return descriptor;
}

CudnnGraph::Tensor CudnnGraph::add_tensor(const Layout& layout, bool is_virtual, bool is_by_value) {
  const std::int64_t id = std::ssize(descriptors_) + 1;
  if (!is_virtual) argument_ids_.push_back(id);
  return {add(Kind::tensor, {{Name::tensor_type, Type::data_type, &layout.type},
                             {Name::tensor_sizes, Type::int64, layout.sizes.data(), 4},
                             {Name::tensor_strides, Type::int64, layout.strides.data(), 4},
                             {Name::tensor_id, Type::int64, &id},
                             {Name::tensor_alignment, Type::int64, &alignment_bytes},
                             {Name::tensor_is_virtual, Type::boolean, &is_virtual},
                             {Name::tensor_is_by_value, Type::boolean, &is_by_value}}),
          layout};
}

CudnnGraph::Tensor CudnnGraph::argument(const Layout& layout) {
  return add_tensor(layout, /*is_virtual=*/false, /*is_by_value=*/false);
}

CudnnGraph::Tensor CudnnGraph::host_float() {
  return add_tensor(Layout::dense({1, 1, 1, 1}), /*is_virtual=*/false, /*is_by_value=*/true);
}

CudnnGraph::Tensor CudnnGraph::temporary(const Layout& layout) {
  return add_tensor(layout, /*is_virtual=*/true, /*is_by_value=*/false);
}

CudnnGraph::Tensor CudnnGraph::matmul(const Tensor& left, const Tensor& right,
                                      const Tensor& result) {
  void* const function =
      add(Kind::matmul, {{Name::matmul_precision, Type::data_type, &compute_type}});
  operations_.push_back(
      add(Kind::matmul_operation, {{Name::matmul_a, Type::descriptor, &left.descriptor},
                                   {Name::matmul_b, Type::descriptor, &right.descriptor},
                                   {Name::matmul_c, Type::descriptor, &result.descriptor},
                                   {Name::matmul_descriptor, Type::descriptor, &function}}));
  return result;
}

CudnnGraph::Tensor CudnnGraph::sum(const Tensor& input, const Tensor& result) {
  void* const function =
      add(Kind::reduction,
          {{Name::reduction_precision, Type::data_type, &compute_type},
           {Name::reduction_operator, Type::reduction_operator, &CudnnApi::reduce_add}});
  operations_.push_back(
      add(Kind::reduction_operation, {{Name::reduction_descriptor, Type::descriptor, &function},
                                      {Name::reduction_x, Type::descriptor, &input.descriptor},
                                      {Name::reduction_y, Type::descriptor, &result.descriptor}}));
  return result;
}

CudnnGraph::Tensor CudnnGraph::transpose(const Tensor& input, Data type) {
  Layout layout = input.layout.transposed();
  layout.type = type;
  const Tensor result = temporary(layout);
  operations_.push_back(
      add(Kind::reshape_operation, {{Name::reshape_x, Type::descriptor, &input.descriptor},
                                    {Name::reshape_y, Type::descriptor, &result.descriptor}}));
  return result;
}

CudnnGraph::Tensor CudnnGraph::add_pointwise(void* function, const std::vector<Tensor>& inputs,
                                             const Tensor& result) {
  constexpr std::array names = {Name::pointwise_x, Name::pointwise_b, Name::pointwise_t};
  std::vector<Attribute> attributes = {{Name::pointwise_descriptor, Type::descriptor, &function},
                                       {Name::pointwise_y, Type::descriptor, &result.descriptor}};
  for (std::size_t i = 0; i < inputs.size(); ++i)
    attributes.push_back({names.at(i), Type::descriptor, &inputs[i].descriptor});
  operations_.push_back(add(Kind::pointwise_operation, attributes));
  return result;
}

CudnnGraph::Tensor CudnnGraph::index(const Tensor& like, std::int64_t axis) {
  const auto mode = CudnnApi::Pointwise::index;
  void* const function =
      add(Kind::pointwise, {{Name::pointwise_mode, Type::pointwise_mode, &mode},
                            {Name::pointwise_precision, Type::data_type, &compute_type},
                            {Name::pointwise_axis, Type::int64, &axis}});
  return add_pointwise(function, {like}, temporary(Layout::dense(like.layout.sizes, Data::int32)));
}

CudnnGraph::Tensor CudnnGraph::pointwise(CudnnApi::Pointwise mode,
                                         const std::vector<Tensor>& inputs, const Tensor& result) {
  void* const function =
      add(Kind::pointwise, {{Name::pointwise_mode, Type::pointwise_mode, &mode},
                            {Name::pointwise_precision, Type::data_type, &result.layout.type}});
  return add_pointwise(function, inputs, result);
}

CudnnGraph::Tensor CudnnGraph::pointwise(CudnnApi::Pointwise mode,
                                         const std::vector<Tensor>& inputs) {
  return pointwise(mode, inputs, temporary(Layout::dense(inputs.front().layout.sizes)));
}

void CudnnGraph::compile() {
  void* const graph =
      add(Kind::operation_graph,
          {{Name::graph_operations, Type::descriptor, operations_.data(), std::ssize(operations_)},
           {Name::graph_handle, Type::handle, &handle_}});
  void* const heuristics = add(
      Kind::heuristics, {{Name::heuristics_graph, Type::descriptor, &graph},
                         {Name::heuristics_mode, Type::heuristics_mode, &CudnnApi::heuristics_a}});
  std::vector<void*> configs;
  while (configs.size() < engine_configs_max)
    configs.push_back(descriptors_.emplace_back(create(Kind::engine_config, {})).get());
  std::int64_t count = 0;
  api_.check(api_.get(heuristics, Name::heuristics_results, Type::descriptor, std::ssize(configs),
                      &count, configs.data()));
  if (count == 0) throw DeviceError("cuDNN has no kernel for this graph");

  int status = 0;
  for (void* const config : std::span(configs).first(static_cast<std::size_t>(count))) {
    plan_ = create(Kind::execution_plan, {{Name::plan_engine_config, Type::descriptor, &config},
                                          {Name::plan_handle, Type::handle, &handle_}});
    status = api_.finalize(plan_.get());
    if (status == 0) break;
  }
  api_.check(status);
  api_.check(
      api_.get(plan_.get(), Name::plan_workspace_size, Type::int64, 1, &count, &workspace_bytes_));
}

void CudnnGraph::run(Stream stream, std::span<const void* const> arguments, void* workspace) const {
  TESON_CHECK(arguments.size() == argument_ids_.size(), arguments.size(), argument_ids_.size());
  const std::int64_t count = std::ssize(arguments);
  const Descriptor pack =
      create(Kind::variant_pack, {{Name::pack_ids, Type::int64, argument_ids_.data(), count},
                                  {Name::pack_pointers, Type::pointer, arguments.data(), count},
                                  {Name::pack_workspace, Type::pointer, &workspace}});
  api_.check(api_.finalize(pack.get()));
  api_.check(api_.set_stream(handle_, stream));
  api_.check(api_.execute(handle_, plan_.get(), pack.get()));
}

}  // namespace teson::cuda
// NOLINTEND(bugprone-multi-level-implicit-pointer-conversion)
