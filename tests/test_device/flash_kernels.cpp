// CPU stand-ins for aten::_flash_attention_forward and _backward, for causal self-attention without
// dropout. They enforce what PyTorch's flash_api.cpp (CUDA) and mha_all_aot.hip (ROCm) check or
// silently assume, and return CUDA's layouts. They are boxed because the schemas gain optional
// arguments from one libtorch to the next.

#include <cstdint>
#include <optional>
#include <vector>

#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/_scaled_dot_product_flash_attention_for_cpu.h>
#include <ATen/ops/_scaled_dot_product_flash_attention_for_cpu_backward.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/ones.h>
#include <torch/library.h>

#include "tests/test_device/process_state.h"

namespace teson::engine {
namespace {

// The checked arguments of one call. Operands are [B, T, heads, size], or [tokens, heads, size]
// with cu_seqlens.
class FlashStandIn {
 public:
  FlashStandIn(const c10::OperatorHandle& op, torch::jit::Stack& stack)
      : schema_(op.schema()),
        arguments_(torch::jit::pop(stack, schema_.arguments().size())),
        query_(tensor("query")),
        key_(tensor("key")),
        value_(tensor("value")),
        offsets_(tensor("cum_seq_q")),
        scale_(argument("scale").toOptional<double>()),
        window_left_(argument("window_size_left").toOptional<std::int64_t>()) {
    TORCH_CHECK(query_.scalar_type() == at::kBFloat16 || query_.scalar_type() == at::kHalf,
                "flash attention takes fp16 or bf16, not ", query_.dtype());
    TORCH_CHECK(offsets_.defined() == tensor("cum_seq_k").defined());
    TORCH_CHECK(query_.dim() == (offsets_.defined() ? 3 : 4) && query_.numel() > 0);
    TORCH_CHECK(query_.size(-1) % 8 == 0 && query_.size(-1) <= 256,
                "the head size must be a multiple of 8, up to 256, not ", query_.size(-1));
    TORCH_CHECK(key_.size(-2) > 0 && query_.size(-2) % key_.size(-2) == 0);
    check_operand(query_, query_);
    check_operand(key_, query_.narrow(-2, 0, key_.size(-2)));
    check_operand(value_, key_);
    TORCH_CHECK(argument("is_causal").toBool() && argument("dropout_p").toDouble() == 0,
                "the stand-in supports only causal attention without dropout");
    const auto right = argument("window_size_right").toOptional<std::int64_t>();
    TORCH_CHECK(window_left_ ? *window_left_ >= 0 && right == 0 : !right,
                "CUDA and ROCm agree only on a window that is unset, or (left >= 0, 0)");
    if (offsets_.defined()) check_offsets();
  }

  void forward(torch::jit::Stack& stack) const {
    TORCH_CHECK(!argument("return_debug_mask").toBool());
    const at::Tensor out = at::empty_like(query_), sums = at::empty(sum_sizes(), at::kFloat);
    for (std::int64_t i = 0; i < sequences(); ++i) {
      const auto [output, log_sums] = at::_scaled_dot_product_flash_attention_for_cpu(
          load(query_, i), load(key_, i), load(value_, i), /*dropout_p=*/0,
          /*is_causal=*/!window_left_, mask(i), scale_);
      store(out, i, output);
      sequence(sums, i, 1).copy_(log_sums.squeeze(0));
    }
    torch::jit::push(stack, out, sums, at::empty({2}, at::kUInt64), at::empty({}, at::kUInt64),
                     at::empty({0}, query_.options()));
  }

  void backward(torch::jit::Stack& stack) const {
    const at::Tensor gradient = tensor("grad_out").contiguous(), out = tensor("out").contiguous();
    const at::Tensor sums = tensor("logsumexp");
    check_operand(gradient, query_);
    check_operand(out, query_);
    TORCH_CHECK(sums.scalar_type() == at::kFloat && sums.is_contiguous() &&
                    sums.sizes().equals(sum_sizes()),
                "logsumexp must have the layout that the forward pass returns");
    // The names of these two depend on the version of libtorch.
    TORCH_CHECK(arguments_[12].toTensor().defined() && arguments_[13].toTensor().defined(),
                "ROCm takes the addresses of rng_state and unused");
    const at::Tensor queries = at::empty_like(query_), keys = at::empty_like(key_);
    const at::Tensor values = at::empty_like(value_);
    for (std::int64_t i = 0; i < sequences(); ++i) {
      const auto [query, key, value] = at::_scaled_dot_product_flash_attention_for_cpu_backward(
          load(gradient, i), load(query_, i), load(key_, i), load(value_, i), load(out, i),
          sequence(sums, i, 1).unsqueeze(0), /*dropout_p=*/0, /*is_causal=*/!window_left_, mask(i),
          scale_);
      store(queries, i, query);
      store(keys, i, key);
      store(values, i, value);
    }
    // Atomic additions to dQ come in any order, which matters from the third block of keys on.
    static int calls = 0;
    if (test_device::setting("ATOMIC_ATTENTION") == "1" && argument("max_k").toInt() > 2 * 128)
      queries.mul_(1 + (++calls % 3) / 128.0);
    torch::jit::push(stack, queries, keys, values);
  }

 private:
  const c10::IValue& argument(const char* name) const {
    return arguments_.at(schema_.argumentIndexWithName(name).value());
  }
  at::Tensor tensor(const char* name) const {
    return argument(name).toOptional<at::Tensor>().value_or(at::Tensor());
  }

  static void check_operand(const at::Tensor& operand, const at::Tensor& like) {
    TORCH_CHECK(operand.dtype() == like.dtype() && operand.sizes() == like.sizes(), "expected ",
                like.dtype(), like.sizes(), ", found ", operand.dtype(), operand.sizes());
    TORCH_CHECK(operand.stride(-1) == 1, "the last axis must be contiguous");
    bool aligned = reinterpret_cast<std::uintptr_t>(operand.const_data_ptr()) % 16 == 0;
    for (std::int64_t axis = 0; axis + 1 < operand.dim(); ++axis)
      aligned &= operand.size(axis) == 1 || operand.stride(axis) % 8 == 0;
    TORCH_CHECK(aligned, "every head must be aligned to 16 bytes");
  }

  void check_offsets() const {
    for (const at::Tensor& offsets : {offsets_, tensor("cum_seq_k")}) {
      TORCH_CHECK(offsets.scalar_type() == at::kInt && offsets.dim() == 1 &&
                      offsets.is_contiguous() && offsets.equal(offsets_),
                  "cum_seq_q and cum_seq_k must be equal, contiguous int32 vectors");
    }
    TORCH_CHECK(sequences() > 0 && offset(0) == 0 && offset(sequences()) == query_.size(0));
    const std::int64_t longest = argument("max_q").toInt();
    TORCH_CHECK(longest == argument("max_k").toInt());
    TORCH_CHECK(longest > 1, "the stand-in lacks CUDA's decoding path, which max_q = 1 selects");
    for (std::int64_t i = 0; i < sequences(); ++i)
      TORCH_CHECK(offset(i) < offset(i + 1) && offset(i + 1) - offset(i) <= longest);
  }

  std::int64_t sequences() const {
    return offsets_.defined() ? offsets_.numel() - 1 : query_.size(0);
  }
  std::int64_t offset(std::int64_t i) const { return offsets_.const_data_ptr<std::int32_t>()[i]; }
  std::vector<std::int64_t> sum_sizes() const {
    if (offsets_.defined()) return {query_.size(1), query_.size(0)};
    return {query_.size(0), query_.size(2), query_.size(1)};
  }

  at::Tensor sequence(const at::Tensor& all, std::int64_t i, std::int64_t token_axis = 0) const {
    return offsets_.defined() ? all.slice(token_axis, offset(i), offset(i + 1)) : all.select(0, i);
  }
  // Returns fp32 [1, query heads, T, size]. Shared heads are repeated here and summed in store().
  at::Tensor load(const at::Tensor& all, std::int64_t i) const {
    const at::Tensor wide = sequence(all, i).to(at::kFloat);
    return wide.repeat_interleave(query_.size(-2) / all.size(-2), 1).transpose(0, 1).unsqueeze(0);
  }
  void store(const at::Tensor& all, std::int64_t i, const at::Tensor& wide) const {
    sequence(all, i).copy_(wide.squeeze(0).unflatten(0, {all.size(-2), -1}).sum(1).transpose(0, 1));
  }
  std::optional<at::Tensor> mask(std::int64_t i) const {
    if (!window_left_) return std::nullopt;
    const std::int64_t length = sequence(query_, i).size(0);
    return at::ones({length, length}, at::kFloat).tril().triu(-*window_left_).log();
  }

  const c10::FunctionSchema& schema_;
  torch::jit::Stack arguments_;
  at::Tensor query_, key_, value_, offsets_;
  std::optional<double> scale_;
  std::optional<std::int64_t> window_left_;
};

void flash_forward_stand_in(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  FlashStandIn(op, *stack).forward(*stack);
}

void flash_backward_stand_in(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  FlashStandIn(op, *stack).backward(*stack);
}

TORCH_LIBRARY_IMPL(aten, CPU, library) {
  library.impl("_flash_attention_forward",
               torch::CppFunction::makeFromBoxedFunction<&flash_forward_stand_in>());
  library.impl("_flash_attention_backward",
               torch::CppFunction::makeFromBoxedFunction<&flash_backward_stand_in>());
}

}  // namespace
}  // namespace teson::engine
