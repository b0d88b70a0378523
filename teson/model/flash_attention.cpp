#include "teson/model/flash_attention.h"

#include <torch/csrc/autograd/custom_function.h>
#include <torch/library.h>

#include "teson/model/internal/attention_kernels.h"
#include "teson/model/internal/call_operator.h"

namespace teson::model {
namespace {

using at::Tensor;
using torch::autograd::AutogradContext;
using torch::autograd::variable_list;

void check_attention(const AttentionInputs& in) {
  const at::IntArrayRef query = in.queries.sizes(), key = in.keys.sizes();
  TORCH_CHECK(query.size() == 4 && key.size() == 4 && key == in.values.sizes() &&
                  in.queries.numel() > 0 && key[0] == query[0] && key[1] > 0 &&
                  query[1] % key[1] == 0 && key.slice(2) == query.slice(2),
              "flash_attention expects queries [B, heads, T, size], and keys and values "
              "[B, a divisor of heads, T, size]; found ",
              query, ", ", key, " and ", in.values.sizes());
  TORCH_CHECK(in.keys.dtype() == in.queries.dtype() && in.values.dtype() == in.queries.dtype(),
              "flash_attention expects one dtype, found ", in.queries.dtype(), ", ",
              in.keys.dtype(), " and ", in.values.dtype());
  TORCH_CHECK(in.window >= 0, "flash_attention expects a window of 0 or more, found ", in.window);
  if (!in.packed()) return;
  const Tensor& positions = *in.host_positions;
  TORCH_CHECK(
      positions.scalar_type() == at::kLong && positions.sizes().equals({query[0], query[2]}),
      "flash_attention expects host_positions as int64 [", query[0], ", ", query[2], "], found ",
      positions.dtype(), " ", positions.sizes());
}

bool has_fused_kernel(const Tensor& queries) {
  return !queries.is_cpu() && queries.scalar_type() == at::kBFloat16 && queries.size(3) % 8 == 0 &&
         queries.size(3) <= 256;
}

AttentionOutputs flash_forward(const Tensor& queries, const Tensor& keys, const Tensor& values,
                               const std::optional<Tensor>& host_positions, std::int64_t window,
                               std::optional<double> scale) {
  const AttentionInputs in{queries, keys, values, host_positions, window, scale};
  check_attention(in);
  if (queries.is_meta()) return empty_attention_outputs(in);
  if (suits_cudnn(in)) return cudnn_attention(in);
  return has_fused_kernel(queries) ? fused_attention(in) : tiled_attention(in);
}

template <bool Balanced>
AttentionGradients flash_backward(const Tensor& gradient, const Tensor& queries, const Tensor& keys,
                                  const Tensor& values, const Tensor& mixed, const Tensor& log_sums,
                                  const std::optional<Tensor>& host_positions, std::int64_t window,
                                  std::optional<double> scale) {
  const AttentionInputs in{queries, keys, values, host_positions, window, scale, Balanced};
  check_attention(in);
  if (queries.is_meta()) return empty_attention_gradients(in);
  if (suits_cudnn(in)) return cudnn_attention_backward(in, {mixed, log_sums}, gradient);
  return has_fused_kernel(queries) ? fused_attention_backward(in, {mixed, log_sums}, gradient)
                                   : tiled_attention_backward(in, {mixed, log_sums}, gradient);
}

TORCH_LIBRARY_FRAGMENT(teson, library) {
  library.def(
      "flash_attention(Tensor queries, Tensor keys, Tensor values, Tensor? host_positions, "
      "int window, float? scale) -> (Tensor, Tensor)");
  const std::string backward =
      "(Tensor gradient, Tensor queries, Tensor keys, Tensor values, Tensor mixed, "
      "Tensor log_sums, Tensor? host_positions, int window, float? scale) -> "
      "(Tensor, Tensor, Tensor)";
  library.def(("flash_attention_backward" + backward).c_str());
  library.def(("flash_attention_backward.balanced" + backward).c_str());
  for (const auto key : {c10::DispatchKey::CompositeExplicitAutograd, c10::DispatchKey::Meta}) {
    library.impl("flash_attention", torch::dispatch(key, &flash_forward));
    library.impl("flash_attention_backward", torch::dispatch(key, &flash_backward<false>));
    library.impl("flash_attention_backward.balanced", torch::dispatch(key, &flash_backward<true>));
  }
}

}  // namespace

struct FlashAttention : torch::autograd::Function<FlashAttention> {
  static Tensor forward(AutogradContext* context, const Tensor& queries, const Tensor& keys,
                        const Tensor& values, const std::optional<Tensor>& host_positions,
                        std::int64_t window, std::optional<double> scale) {
    const auto results = call_operator("teson::flash_attention",
                                       {queries, keys, values, host_positions, window, scale});
    context->save_for_backward({queries, keys, values, results[0].toTensor(), results[1].toTensor(),
                                host_positions.value_or(Tensor())});
    context->saved_data["window"] = window;
    context->saved_data["scale"] = scale;
    return results[0].toTensor();
  }

  static variable_list backward(AutogradContext* context, const variable_list& gradients) {
    torch::jit::Stack arguments{gradients[0]};
    for (const Tensor& saved : context->get_saved_variables())
      arguments.push_back(saved.defined() ? c10::IValue(saved) : c10::IValue());
    arguments.push_back(context->saved_data["window"]);
    arguments.push_back(context->saved_data["scale"]);
    const auto results = call_operator("teson::flash_attention_backward", arguments);
    return {results[0].toTensor(), results[1].toTensor(), results[2].toTensor(), {}, {}, {}};
  }
};

Tensor flash_attention(const Tensor& queries, const Tensor& keys, const Tensor& values,
                       const std::optional<Tensor>& host_positions, std::int64_t window,
                       std::optional<double> scale) {
  return FlashAttention::apply(queries, keys, values, host_positions, window, scale);
}

std::vector<std::string> flash_attention_operators() {
  return {"aten::_flash_attention_forward",
          "aten::_flash_attention_backward",
          "aten::_to_copy",
          "aten::add_.Tensor",
          "aten::bmm",
          "aten::cat",
          "aten::clone",
          "aten::copy_",
          "aten::empty.memory_format",
          "aten::exp_",
          "aten::logsumexp",
          "aten::masked_fill_.Scalar",
          "aten::mul.Tensor",
          "aten::mul_.Scalar",
          "aten::mul_.Tensor",
          "aten::ones",
          "aten::sub_.Tensor",
          "aten::sum.dim_IntList",
          "aten::tril",
          "aten::triu",
          "aten::zero_"};
}

}  // namespace teson::model
