#include "teson/engine/device/device_pass.h"

#include <ATen/ops/empty.h>

#include "teson/engine/flat_parameters.h"

namespace teson::engine {

Result<void> load_bucket(const FlatParameters& parameters, const train::ReadFloats& read,
                         std::int64_t begin, const at::Tensor& slot) {
  if (begin >= parameters.elements()) {
    parameters.frozen()->copy_values(begin - parameters.elements(), slot);
    return {};
  }
  auto first = static_cast<std::size_t>(begin);
  for (const at::Tensor& chunk : slot.split(64 * train::flat_block)) {
    const auto count = static_cast<std::size_t>(chunk.numel());
    const at::Tensor values = at::empty(chunk.sizes(), at::kFloat);
    TESON_TRY_VOID(read(first, {values.mutable_data_ptr<float>(), count}));
    chunk.copy_(values);
    first += count;
  }
  return {};
}

}  // namespace teson::engine
