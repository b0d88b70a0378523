#include "teson/graph/internal/shapes.h"

#include <algorithm>
#include <iterator>
#include <mutex>
#include <unordered_set>
#include <utility>
#include <vector>

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>
#include <malloc.h>

#include "teson/graph/internal/geometry.h"
#include "teson/graph/internal/stack.h"

namespace teson::graph {
namespace {

using torch::jit::Stack;

// Larger operators are not tried on real memory.
constexpr std::size_t trial_bytes_max = std::size_t{4} << 30;
// After trials with so much memory it is given back to the system. The allocator would not use it
// again: small things that stay lie between, and what libtorch asks for is aligned.
constexpr std::size_t trials_bytes_max = std::size_t{16} << 20;

void set_device(const c10::OperatorHandle& op, Stack& stack, c10::Device device) {
  for (std::size_t i = 0; i < stack.size(); ++i) {
    if (op.schema().arguments()[i].name() == "device" || stack[i].isDevice()) stack[i] = device;
  }
}

// Many operators have shape functions in Python only. They run once on zeros, which also tells
// strides. Zeros that nobody reads take no memory.
void try_on_cpu(const c10::OperatorHandle& op, Stack& stack) {
  std::vector<std::pair<c10::Storage, at::Tensor>> trials;  // a storage without memory, and zeros
  std::size_t bytes = 0;
  change_tensors(stack, [&](const at::Tensor& tensor) {
    if (!tensor.defined() || !tensor.is_meta()) return tensor;
    auto trial = std::find_if(trials.begin(), trials.end(), [&](const auto& known) {
      return known.first.is_alias_of(tensor.storage());
    });
    if (trial == trials.end()) {
      bytes += tensor.storage().nbytes();
      TORCH_CHECK(bytes <= trial_bytes_max, "its results' shapes are found by a trial, for which ",
                  bytes, " bytes are too many");
      trials.emplace_back(
          tensor.storage(),
          at::zeros({static_cast<std::int64_t>(tensor.storage().nbytes())}, at::kByte));
      trial = std::prev(trials.end());
    }
    return tensor_over(trial->second.storage(), c10::DispatchKey::CPU, geometry_of(tensor));
  });
  set_device(op, stack, c10::kCPU);
  op.callBoxed(stack);
  change_tensors(stack, [&](const at::Tensor& tensor) {
    if (!tensor.defined()) return tensor;
    const Value geometry = geometry_of(tensor);
    for (const auto& [storage, zeros] : trials) {
      if (tensor.is_alias_of(zeros)) return tensor_over(storage, c10::DispatchKey::Meta, geometry);
    }
    return tensor_over(empty_storage(bytes_of(geometry), c10::kMeta), c10::DispatchKey::Meta,
                       geometry);
  });
  trials.clear();
  thread_local std::size_t tried_bytes = 0;
  tried_bytes += bytes;
  if (tried_bytes < trials_bytes_max) return;
  ::malloc_trim(0);
  tried_bytes = 0;
}

// The shape functions of operators whose trials would be slow for large models.
bool infer_by_rule(const c10::OperatorHandle& op, Stack& stack) {
  const auto& [name, overload] = op.operator_name();
  if (name == "aten::embedding" && overload.empty()) {
    const at::Tensor table = stack[0].toTensor(), indices = stack[1].toTensor();
    if (table.dim() != 2 || indices.scalar_type() != at::kLong) return false;
    std::vector<std::int64_t> sizes = indices.sizes().vec();
    sizes.push_back(table.size(1));
    stack = {at::empty(sizes, table.options().device(c10::kMeta))};
    return true;
  }
  const bool rolls = name == "aten::roll";
  if (!overload.empty() || (!rolls && name != "aten::embedding_dense_backward")) return false;
  const at::Tensor first = stack[0].toTensor();
  if (rolls && !first.is_contiguous()) return false;
  const std::vector<std::int64_t> sizes =
      rolls ? first.sizes().vec() : std::vector{stack[2].toInt(), first.size(-1)};
  stack = {at::empty(sizes, first.options().device(c10::kMeta))};
  return true;
}

bool may_have_shape_function(const c10::OperatorHandle& op) {
  using c10::DispatchKey;
  return op.hasKernelForDispatchKey(DispatchKey::Meta) ||
         op.hasKernelForDispatchKey(DispatchKey::CompositeImplicitAutograd) ||
         op.hasKernelForDispatchKey(DispatchKey::CompositeExplicitAutograd) ||
         op.hasKernelForDispatchKey(DispatchKey::CompositeExplicitAutogradNonFunctional);
}

}  // namespace

void infer_results(const c10::OperatorHandle& op, Stack& stack) {
  if (infer_by_rule(op, stack)) return;
  // Those of which a part turned out to have no shape function. An exception costs milliseconds.
  static std::unordered_set<c10::OperatorName> to_try;
  static std::mutex mutex;
  const auto must_try = [&] {
    const std::lock_guard lock(mutex);
    return to_try.contains(op.operator_name());
  };
  if (!may_have_shape_function(op) || must_try()) return try_on_cpu(op, stack);
  const Stack arguments = stack;
  set_device(op, stack, c10::kMeta);
  try {
    op.callBoxed(stack);
  } catch (const c10::NotImplementedError&) {
    {
      const std::lock_guard lock(mutex);
      to_try.insert(op.operator_name());
    }
    stack = arguments;
    try_on_cpu(op, stack);
  }
}

}  // namespace teson::graph
