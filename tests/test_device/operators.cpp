#include "tests/test_device/operators.h"

#include <cmath>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/DeviceGuard.h>

#include "tests/test_device/allocator.h"
#include "tests/test_device/host_aliases.h"
#include "tests/test_device/pinned_allocator.h"
#include "tests/test_device/process_state.h"
#include "tests/test_device/streams.h"

namespace teson::test_device {
namespace {

using Values = std::span<c10::IValue>;
using torch::jit::Stack;

Values arguments_of(const c10::OperatorHandle& op, Stack* stack) {
  return Values(*stack).last(op.schema().arguments().size());
}

void map_tensors(c10::IValue& value, c10::function_ref<at::Tensor(const at::Tensor&)> map) {
  if (value.isTensor() && value.toTensor().defined()) value = map(value.toTensor());
  if (!value.isTensorList() && !value.isOptionalTensorList()) return;
  const auto list = value.toList().copy();
  for (std::size_t i = 0; i < list.size(); ++i) {
    c10::IValue element = list.get(i);
    map_tensors(element, map);
    list.set(i, element);
  }
  value = list;
}

bool is_written(const c10::Argument& argument) {
  return argument.alias_info() != nullptr && argument.alias_info()->isWrite();
}

c10::Device common_device(const c10::FunctionSchema& schema, Values arguments) {
  std::optional<c10::Device> device;
  for (std::size_t i = 0; i < arguments.size(); ++i) {
    if (arguments[i].isDevice() && !device) device = arguments[i].toDevice();
    map_tensors(arguments[i], [&](const at::Tensor& tensor) {
      const bool is_scalar = tensor.dim() == 0 && !is_written(schema.arguments()[i]);
      if (tensor.is_cpu() && is_scalar) return tensor;
      TORCH_CHECK(!device || device == tensor.device(), schema.name(),
                  ": expected all tensors on the same device, found ", *device, " and ",
                  tensor.device());
      device = tensor.device();
      return tensor;
    });
  }
  return device.value_or(current_device());
}

// Whether CUDA's kernel reads a value or a result's size back to the host.
bool synchronizes(const c10::OperatorHandle& op, Values arguments) {
  if (op.schema().name() == "aten::repeat_interleave") return arguments[1].isNone();
  if (op.schema().name() == "aten::index") {
    bool has_mask = false;
    map_tensors(arguments[1], [&](const at::Tensor& index) {
      has_mask |= index.itemsize() == 1;
      return index;
    });
    return has_mask;
  }
  return op.hasTag(at::Tag::data_dependent_output) || op.hasTag(at::Tag::dynamic_output_shape);
}

void call_cpu_kernel(const c10::OperatorHandle& op, Stack* stack) {
  const c10::impl::ExcludeDispatchKeyGuard below_autograd(
      c10::autograd_dispatch_keyset_with_ADInplaceOrView | c10::autocast_dispatch_keyset);
  const std::string& name = op.schema().name();
  at::Tensor roots;
  // CUDA rounds square roots correctly, and MKL does not.
  if (name == "aten::sqrt" || name == "aten::sqrt_") {
    if (const at::Tensor& input = arguments_of(op, stack)[0].toTensor(); !input.is_complex()) {
      roots = input.to(at::kDouble).clone(at::MemoryFormat::Contiguous);
      for (double& value : std::span(roots.data_ptr<double>(), roots.numel()))
        value = std::sqrt(value);
    }
  }
  op.callBoxed(stack);
  if (roots.defined()) stack->back().toTensor().copy_(roots);
}

// What FlashAttention's deterministic backward pass allocates on an H100, beside its results.
std::size_t workspace_bytes(const c10::FunctionSchema& schema, Values arguments) {
  if (schema.name() != "aten::_flash_attention_backward") return 0;
  const at::Tensor &query = arguments[1].toTensor(), &key = arguments[2].toTensor();
  const bool is_packed = query.dim() == 3;
  const std::int64_t batch = is_packed ? arguments[6].toTensor().numel() - 1 : query.size(0);
  const std::int64_t heads = query.size(-2), size = query.size(-1);
  const std::int64_t tokens =
      is_packed ? query.size(0) + 128 * batch : batch * ((query.size(1) + 127) / 128 * 128);
  const std::int64_t splits = (132 + batch * heads - 1) / (batch * heads);
  const std::int64_t rounded = size <= 128 ? (size + 31) / 32 * 32 : (size + 63) / 64 * 64;
  const std::int64_t softmax_d = tokens * heads, dq_accum = splits * tokens * heads * rounded;
  return sizeof(float) * (softmax_d + dq_accum) + (key.size(-2) < heads ? 2 * query.nbytes() : 0);
}

void run_operator(const c10::OperatorHandle& op, Stack* stack) {
  const c10::FunctionSchema& schema = op.schema();
  const std::string& name = schema.name();
  const Values arguments = arguments_of(op, stack);
  const c10::DeviceGuard guard(common_device(schema, arguments));
  const c10::DataPtr workspace = device_allocator().allocate(workspace_bytes(schema, arguments));
  const bool is_blocking = synchronizes(op, arguments);
  const bool touches_data = !name.starts_with("aten::empty") && name != "aten::resize_" &&
                            name != "aten::set_" && name != "aten::is_set_to";
  HostAliases aliases(name.c_str(), touches_data);
  for (std::size_t i = 0; i < arguments.size(); ++i) {
    if (arguments[i].isDevice()) arguments[i] = c10::Device(c10::kCPU);
    if (arguments[i].isStorage()) arguments[i] = aliases.to_host(arguments[i].toStorage());
    map_tensors(arguments[i], [&](const at::Tensor& tensor) {
      return tensor.is_cpu() ? tensor : aliases.to_host(tensor, is_written(schema.arguments()[i]));
    });
  }
  if (is_blocking) synchronize_stream(current_stream(), name.c_str());
  if (touches_data) count_launch(current_stream(), name.c_str());
  call_cpu_kernel(op, stack);
  aliases.apply_resizes();
  for (c10::IValue& result : Values(*stack).last(schema.returns().size()))
    map_tensors(result, [&](const at::Tensor& tensor) { return aliases.to_device(tensor); });
}

void run_copy(const c10::OperatorHandle& op, Stack* stack) {
  const Values arguments = arguments_of(op, stack);
  const at::Tensor to = arguments[0].toTensor(), from = arguments[1].toTensor();
  const bool non_blocking = arguments[2].toBool();
  const c10::DeviceGuard guard(to.is_cpu() ? from.device() : to.device());
  HostAliases aliases("aten::copy_", /*touches_data=*/true);
  if (!from.is_cpu()) arguments[1] = aliases.to_host(from, false);
  if (!to.is_cpu()) arguments[0] = aliases.to_host(to, true);
  if (to.is_cpu() != from.is_cpu() && to.numel() > 0) {
    if (!non_blocking || !is_pinned(from.const_data_ptr())) {
      synchronize_stream(current_stream(), "aten::copy_");
    } else if (from.is_non_overlapping_and_dense()) {
      Locked<RaceDetector>()->read_from_host(
          current_stream(), {static_cast<const char*>(from.const_data_ptr()), from.nbytes()},
          pinned_owner(from.const_data_ptr()));
    }
  }
  count_launch(current_stream(), "aten::copy_");
  call_cpu_kernel(op, stack);
  stack->back() = to;
}

// The CPU kernels of views work on the metadata of any device's tensors.
void run_view(const c10::OperatorHandle& op, Stack* stack) {
  op.callBoxedForDispatchKey(c10::DispatchKey::CPU, *stack);
}

void run_record_stream(const c10::OperatorHandle& op, Stack* stack) {
  const Values arguments = arguments_of(op, stack);
  device_allocator().recordStream(arguments[0].toTensor().storage().data_ptr(),
                                  arguments[1].toStream());
  torch::jit::drop(*stack, arguments.size());
}

// Module::to relies on set_data, which accepts CPU and CUDA tensors for each other.
void allow_set_data(const c10::OperatorHandle&, Stack* stack) {
  torch::jit::drop(*stack, 2);
  stack->emplace_back(true);
}

std::optional<c10::KernelFunction> kernel_for(const c10::OperatorHandle& op) {
  using c10::KernelFunction;
  const c10::FunctionSchema& schema = op.schema();
  const std::string& name = schema.name();
  if (!name.starts_with("aten::") || name.find("_for_cpu") != std::string::npos ||
      name.find("mkldnn") != std::string::npos)
    return std::nullopt;
  if (name == "aten::copy_") return KernelFunction::makeFromBoxedFunction<run_copy>();
  if (name == "aten::_has_compatible_shallow_copy_type")
    return KernelFunction::makeFromBoxedFunction<allow_set_data>();
  if (name == "aten::record_stream")
    return KernelFunction::makeFromBoxedFunction<run_record_stream>();
  // The composite kernels of convolution know only the built-in backends.
  if (!op.hasKernelForDispatchKey(c10::DispatchKey::CPU) && name != "aten::convolution" &&
      name != "aten::convolution_backward")
    return std::nullopt;
  const auto& results = schema.returns();
  if (!results.empty() && results[0].alias_info() != nullptr && !is_written(results[0]))
    return KernelFunction::makeFromBoxedFunction<run_view>();
  return KernelFunction::makeFromBoxedFunction<run_operator>();
}

}  // namespace

void register_operators() {
  static auto* const registrations = new std::vector<c10::RegistrationHandleRAII>;
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    const auto op = dispatcher.findSchema(name);
    if (const auto kernel = op ? kernel_for(*op) : std::nullopt) {
      registrations->push_back(dispatcher.registerImpl(name, c10::DispatchKey::PrivateUse1, *kernel,
                                                       std::nullopt, nullptr, "test device"));
    }
  }
}

}  // namespace teson::test_device
