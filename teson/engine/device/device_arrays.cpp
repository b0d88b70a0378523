#include "teson/engine/device/device_arrays.h"

#include <algorithm>
#include <memory>
#include <optional>
#include <utility>
#include <variant>
#include <vector>

#include <ATen/ops/add.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/div.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/mul.h>
#include <ATen/ops/scalar_tensor.h>
#include <ATen/ops/sqrt.h>
#include <ATen/ops/sub.h>

#include "teson/engine/device/torch_calls.h"
#include "teson/engine/torch_backend.h"
#include "teson/engine/torch_error.h"
#include "teson/train/gpu/gpu_arrays.h"
#include "teson/train/optim/update_kernels.h"

namespace teson::engine {
namespace {

using train::FlatBlock;

at::Tensor host_view(std::span<const float> floats) {
  return tensor_at(c10::kCPU, floats.data(), {std::ssize(floats)});
}

class DeviceArrays final : public train::GpuArrays, public train::DeviceOperators {
 public:
  DeviceArrays(c10::Device device, std::int64_t elements, std::optional<train::ArrayKernels> fused)
      : GpuArrays(gpu_of(device), elements, std::move(fused)), device_(device) {}

  const train::UpdateKernels* update_kernels() override { return &kernels_; }

  void compute(std::span<float> result, const float* left, Operator how, Operand right) override;
  void square_root(std::span<float> result, const float* values) override;
  Result<void> orthogonalize(float* matrix, std::int64_t rows, std::int64_t columns) override {
    return engine::orthogonalize(device_, matrix, rows, columns);
  }
  void square_sums(std::span<const FlatBlock> blocks, const float* gradients,
                   std::span<double> sums) override;

  std::span<float> temporary(int number) override {
    return {workspace_.get() + number * at_once_, static_cast<std::size_t>(at_once_)};
  }
  train::Array allocate_temporary(std::size_t elements) override { return allocate(elements); }
  const train::ArrayKernels* fused() const override { return fused_ ? &*fused_ : nullptr; }

 private:
  template <typename Count>
  at::Tensor of(const float* array, Count elements) const {
    return tensor_at(device_, array, {static_cast<std::int64_t>(elements)});
  }
  void copy_rows(Pieces pieces, const at::Tensor& rows) const;

  c10::Device device_;
  const train::UpdateKernels kernels_{.device = this};
};

// Piece i goes to row i of [n, flat_block], padded with zeros.
void DeviceArrays::copy_rows(Pieces pieces, const at::Tensor& rows) const {
  for (const auto& [first, count, width, stride] : runs_of(pieces)) {
    const at::Tensor to = rows.narrow(0, first, count);
    if (width < train::flat_block) to.zero_();
    to.narrow(1, 0, width)
        .copy_(of(pieces[static_cast<std::size_t>(first)].data(), (count - 1) * stride + width)
                   .as_strided({count, width}, {stride, 1}));
  }
}

// How libtorch adds may follow the shape. It is always the same one, so a block's sum does not
// depend on which others this rank has.
void DeviceArrays::square_sums(std::span<const FlatBlock> blocks, const float* gradients,
                               std::span<double> sums) {
  if (blocks.empty()) return;
  std::vector<std::span<const float>> pieces;
  for (const FlatBlock& block : blocks)
    pieces.emplace_back(gradients + block.begin,
                        gradients + (block.averaged ? block.begin : block.end));
  if (fused_) return fused_->square_sums(pieces, sums);
  in_few_words([&] {
    const at::Tensor rows =
        tensor_at(device_, workspace_.get(), {rows_at_once(), train::flat_block}, at::kDouble);
    std::vector<at::Tensor> found;
    for (const Pieces some :
         train::chunks_of(Pieces(pieces), static_cast<std::size_t>(rows_at_once()))) {
      copy_rows(some, rows);
      found.push_back(rows.mul_(rows).sum(1));
    }
    std::copy_n(at::cat(found).cpu().const_data_ptr<double>(), sums.size(), sums.begin());
  });
}

void DeviceArrays::compute(std::span<float> result, const float* left, Operator how,
                           Operand right) {
  in_few_words([&] {
    const float* const number = std::get_if<float>(&right);
    const at::Tensor first = of(left, result.size());
    const at::Tensor second = number != nullptr ? at::scalar_tensor(*number, at::kFloat)
                                                : of(std::get<const float*>(right), result.size());
    at::Tensor out = of(result.data(), result.size());
    switch (how) {
      case Operator::add:
        at::add_out(out, first, second);
        break;
      case Operator::subtract:
        at::sub_out(out, first, second);
        break;
      case Operator::multiply:
        at::mul_out(out, first, second);
        break;
      case Operator::divide:
        at::div_out(out, first, second);
        break;
    }
  });
}

void DeviceArrays::square_root(std::span<float> result, const float* values) {
  in_few_words([&] {
    at::Tensor out = of(result.data(), result.size());
    at::sqrt_out(out, of(values, result.size()));
  });
}

}  // namespace

at::Tensor tensor_at(c10::Device device, const void* address, at::IntArrayRef sizes,
                     at::ScalarType dtype) {
  // With a target device, libtorch does not ask the driver about the address.
  return at::for_blob(const_cast<void*>(address), sizes)  // NOLINT(*-const-cast)
      .options(at::device(device).dtype(dtype))
      .target_device(device)
      .make_tensor();
}

std::span<std::byte> bytes_of(const at::Tensor& tensor) {
  if (!tensor.defined()) return {};
  return {static_cast<std::byte*>(tensor.mutable_data_ptr()), tensor.nbytes()};
}

Result<void> copy_initial(const train::Model& model, std::int64_t begin, const at::Tensor& into) {
  return model.visit_initial(begin, begin + into.numel(), [&](std::int64_t first, auto values) {
    into.narrow(0, first - begin, std::ssize(values)).copy_(host_view(values));
  });
}

std::unique_ptr<train::Arrays> device_arrays(c10::Device device, std::int64_t elements,
                                             const std::optional<train::ArrayKernels>& fused) {
  return in_few_words([&] { return std::make_unique<DeviceArrays>(device, elements, fused); });
}

}  // namespace teson::engine
