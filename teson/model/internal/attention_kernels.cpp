#include "teson/model/internal/attention_kernels.h"

#include <ATen/OpMathType.h>
#include <ATen/ops/empty.h>

namespace teson::model {
namespace {

at::Tensor empty_token_major(const at::Tensor& like) {
  return at::empty({like.size(0), like.size(2), like.size(1), like.size(3)}, like.options())
      .transpose(1, 2);
}

}  // namespace

std::vector<std::int64_t> AttentionInputs::document_offsets() const {
  const std::int64_t batch = queries.size(0), length = queries.size(2);
  TORCH_CHECK(!packed() || host_positions->is_cpu(),
              "flash_attention expects host_positions on the CPU, found them on ",
              host_positions->device());
  std::vector<std::int64_t> offsets;
  for (std::int64_t row = 0; row < batch; ++row) {
    offsets.push_back(row * length);
    if (!packed()) continue;
    const auto position = host_positions->accessor<std::int64_t, 2>();
    for (std::int64_t token = 1; token < length; ++token)
      if (position[row][token] == 0) offsets.push_back(row * length + token);
  }
  offsets.push_back(batch * length);
  return offsets;
}

at::Tensor token_major(const at::Tensor& tensor) {
  const at::Tensor dense = tensor.transpose(1, 2).contiguous();
  return dense.storage_offset() * dense.element_size() % 16 == 0 ? dense : dense.clone();
}

AttentionOutputs empty_attention_outputs(const AttentionInputs& in) {
  const at::IntArrayRef sizes = in.queries.sizes();
  const auto wide = in.queries.options().dtype(at::toOpMathType(in.queries.scalar_type()));
  // The variable-length kernel returns the log-sum-exp as [heads, B·T].
  return {empty_token_major(in.queries),
          in.packed() ? at::empty({sizes[1], sizes[0], sizes[2]}, wide).transpose(0, 1)
                      : at::empty(sizes.slice(0, 3), wide)};
}

AttentionGradients empty_attention_gradients(const AttentionInputs& in) {
  return {empty_token_major(in.queries), empty_token_major(in.keys), empty_token_major(in.values)};
}

}  // namespace teson::model
