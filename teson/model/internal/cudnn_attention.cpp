#include "teson/cuda/cudnn_attention.h"

#include <cmath>
#include <cstddef>

#include <ATen/Context.h>
#include <ATen/ops/_scaled_dot_product_cudnn_attention.h>
#include <ATen/ops/empty.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include "teson/model/internal/attention_kernels.h"

namespace teson::model {
namespace {

cuda::AttentionShape shape_of(const AttentionInputs& in) {
  const at::IntArrayRef sizes = in.queries.sizes();
  return {sizes[0], sizes[1], in.keys.size(1), sizes[2], sizes[3]};
}

at::Tensor for_cudnn(const at::Tensor& tensor) {
  return token_major(tensor).transpose(1, 2);
}

}  // namespace

bool suits_cudnn(const AttentionInputs& in) {
  const bool has_window = in.window != 0 && in.window < in.queries.size(2);
  return in.queries.is_cuda() && in.queries.scalar_type() == at::kBFloat16 && !in.packed() &&
         !has_window && at::globalContext().userEnabledCuDNNSDP() &&
         cuda::CudnnAttention::takes(shape_of(in)) &&
         cuda::CudnnAttention::of_gpu(in.queries.get_device()) != nullptr;
}

AttentionOutputs cudnn_attention(const AttentionInputs& in) {
  const auto results = at::_scaled_dot_product_cudnn_attention(
      for_cudnn(in.queries), for_cudnn(in.keys), for_cudnn(in.values), /*attn_bias=*/std::nullopt,
      /*compute_log_sumexp=*/true, /*dropout_p=*/0, /*is_causal=*/true,
      /*return_debug_mask=*/false, in.scale);
  // Through a flat view, the results have canonical strides even in axes of size 1.
  const at::Tensor output = token_major(std::get<0>(results));
  return {output.view(-1).view(output.sizes()).transpose(1, 2),
          std::get<1>(results).view(-1).view(in.queries.sizes().slice(0, 3))};
}

AttentionGradients cudnn_attention_backward(const AttentionInputs& in, const AttentionOutputs& out,
                                            const at::Tensor& gradient) {
  const AttentionGradients results = empty_attention_gradients(in);
  const std::array<at::Tensor, cuda::attention_tensors> tensors = {
      for_cudnn(in.queries),       for_cudnn(in.keys),  for_cudnn(in.values),
      for_cudnn(std::get<0>(out)), for_cudnn(gradient), std::get<0>(results),
      std::get<1>(results),        std::get<2>(results)};
  const at::Tensor log_sums = std::get<1>(out).contiguous();
  cuda::AttentionBackward call{
      .layout = {.shape = shape_of(in), .is_causal = true},
      .log_sums = log_sums.const_data_ptr<float>(),
      .scale = static_cast<float>(in.scale.value_or(1 / std::sqrt(in.queries.size(3))))};
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    // An axis of size 1 may have any stride, so these are computed.
    const at::IntArrayRef sizes = tensors[i].sizes();
    call.layout.strides[i] = {sizes[2] * sizes[1] * sizes[3], sizes[3], sizes[1] * sizes[3]};
    call.tensors[i] = tensors[i].data_ptr();
  }
  const c10::Device device = in.queries.device();
  cuda::CudnnAttention& attention = *cuda::CudnnAttention::of_gpu(device.index());
  const at::Tensor workspace =
      at::empty({attention.workspace_bytes(call.layout)}, in.queries.options().dtype(at::kByte));
  const c10::Stream stream = c10::impl::VirtualGuardImpl(device.type()).getStream(device);
  attention.backward(call, workspace.data_ptr(), stream.native_handle());
  return results;
}

}  // namespace teson::model
