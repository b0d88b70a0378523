#include "teson/graph/parallel/mesh_operators.h"

#include <vector>

#include <ATen/ops/empty.h>
#include <torch/library.h>

#include "teson/graph/internal/find_operator.h"

namespace teson::graph {
namespace {

at::Tensor gathered_shape(const at::Tensor& input, std::int64_t, std::int64_t parts) {
  std::vector<std::int64_t> sizes = input.sizes().vec();
  sizes.insert(sizes.begin(), parts);
  return at::empty(sizes, input.options());
}

at::Tensor exchanged_shape(const at::Tensor& input, std::int64_t) {
  return at::empty(input.sizes(), input.options());
}

TORCH_LIBRARY(mesh, library) {
  library.def("all_gather(Tensor input, int axis, int parts) -> Tensor");
  library.def("all_to_all(Tensor input, int axis) -> Tensor");
  library.def("send(Tensor input) -> Tensor");
  library.def("receive() -> Tensor");
  library.impl("all_gather", torch::dispatch(c10::DispatchKey::Meta, &gathered_shape));
  library.impl("all_to_all", torch::dispatch(c10::DispatchKey::Meta, &exchanged_shape));
}

// A train::Transport carries whole floats, so odd numbers of narrow elements are widened.
at::Tensor transfer(const char* name, const at::Tensor& input, std::int64_t elements_per_peer,
                    torch::jit::Stack arguments) {
  const bool is_whole = elements_per_peer * input.element_size() % 4 == 0 &&
                        input.storage_offset() * input.element_size() % 4 == 0;
  const at::Tensor wide = is_whole ? input : input.to(at::kFloat);
  arguments.insert(arguments.begin(), wide.contiguous());
  find_operator(name).callBoxed(arguments);
  return arguments.front().toTensor().to(input.scalar_type());
}

}  // namespace

at::Tensor all_gather(const at::Tensor& input, Axis axis, int parts) {
  return transfer("mesh::all_gather", input, input.numel(), {static_cast<int>(axis), parts});
}

at::Tensor all_to_all(const at::Tensor& input, Axis axis) {
  return transfer("mesh::all_to_all", input, input.numel() / input.size(0),
                  {static_cast<int>(axis)});
}

bool communicates(const Node& node) {
  return node.op && node.op->operator_name().name.starts_with("mesh::");
}

Axis axis_of(const Node& node) {
  return static_cast<Axis>(node.arguments[1].constant.toInt());
}

}  // namespace teson::graph
