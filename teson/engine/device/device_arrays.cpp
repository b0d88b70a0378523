#include "teson/engine/device/device_arrays.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include <ATen/TensorOperators.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/div.h>
#include <ATen/ops/mul.h>
#include <ATen/ops/scalar_tensor.h>
#include <ATen/ops/sqrt.h>
#include <ATen/ops/sub.h>

#include "teson/engine/device/torch_calls.h"
#include "teson/engine/torch_backend.h"
#include "teson/engine/torch_error.h"
#include "teson/train/gpu/gpu_arrays.h"
#include "teson/train/optim/adamw.h"
#include "teson/train/optim/muon.h"
#include "teson/train/optim/sgd.h"

namespace teson::engine {
namespace {

using train::FlatBlock;

std::int64_t size_of(const FlatBlock& block) {
  return block.end - block.begin;
}

// Blocks that lie behind each other and are treated alike.
struct Range {
  std::int64_t begin, elements;
  bool decay;
};

std::vector<Range> ranges_of(std::span<const FlatBlock> blocks, std::int64_t elements_at_once) {
  std::vector<Range> ranges;
  for (const FlatBlock& block : blocks) {
    if (!ranges.empty()) {
      Range& last = ranges.back();
      if (last.begin + last.elements == block.begin && last.decay == block.decay &&
          last.elements + size_of(block) <= elements_at_once) {
        last.elements += size_of(block);
        continue;
      }
    }
    ranges.push_back({block.begin, size_of(block), block.decay});
  }
  return ranges;
}

at::Tensor number(float value) {
  return at::scalar_tensor(value, at::kFloat);
}

at::Tensor host_view(std::span<const float> floats) {
  return tensor_at(c10::kCPU, floats.data(), {std::ssize(floats)});
}

class DeviceArrays final : public train::GpuArrays {
 public:
  DeviceArrays(c10::Device device, std::int64_t elements, std::optional<train::ArrayKernels> fused)
      : GpuArrays(gpu_of(device), elements, std::move(fused)), device_(device) {}

  void square_sums(std::span<const FlatBlock> blocks, const float* gradients,
                   std::span<double> sums) override;

  void update(std::span<const FlatBlock> blocks, const train::AdamWStep& step, float* weights,
              const float* gradients, float* m, float* v) override;
  void update(std::span<const FlatBlock> blocks, const train::SgdStep& step, float* weights,
              const float* gradients, float* m) override;
  Result<void> update(std::int64_t rows, std::int64_t columns, const train::MuonStep& step,
                      float* weights, const float* gradients, float* m) override;
  void average(std::span<const FlatBlock> blocks, const float* changes, float passes,
               float* weights) override;

 private:
  template <typename Count>
  at::Tensor of(const float* array, Count elements) const {
    return tensor_at(device_, array, {static_cast<std::int64_t>(elements)});
  }
  // The start of one half of the workspace.
  at::Tensor temporary(int half, std::int64_t elements) const {
    return of(workspace_.get() + half * at_once_, elements);
  }
  void copy_rows(Pieces pieces, const at::Tensor& rows) const;

  c10::Device device_;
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

// Unfused, each line rounds as the loop of adamw_update does, except that CUDA divides by a scalar
// through its reciprocal.
void DeviceArrays::update(std::span<const FlatBlock> blocks, const train::AdamWStep& step,
                          float* weights, const float* gradients, float* m, float* v) {
  in_few_words([&] {
    for (const Range& range :
         ranges_of(blocks, fused_ ? std::numeric_limits<std::int32_t>::max() : at_once_)) {
      if (fused_) {
        fused_->adamw(step, range.decay,
                      {weights + range.begin, static_cast<std::size_t>(range.elements)},
                      gradients + range.begin, m + range.begin, v + range.begin);
        continue;
      }
      const float decay = range.decay ? step.weight_decay : 0.0F;
      const at::Tensor w = of(weights + range.begin, range.elements);
      const at::Tensor first = of(m + range.begin, range.elements);
      const at::Tensor second = of(v + range.begin, range.elements);
      at::Tensor gradient = temporary(0, range.elements), change = temporary(1, range.elements);
      at::mul_out(gradient, of(gradients + range.begin, range.elements),
                  number(step.gradient_scale));
      first.add_(at::sub_out(change, gradient, first).mul_(1.0F - step.beta1));
      second.mul_(step.beta2).add_(gradient.mul_(gradient).mul_(1.0F - step.beta2));
      const at::Tensor denominator =
          at::sqrt_out(gradient, second).div_(std::sqrt(step.bias_correction2)).add_(step.epsilon);
      at::div_out(change, first, denominator).mul_(step.learning_rate / step.bias_correction1);
      w.mul_(1.0F - step.learning_rate * decay).sub_(change);
    }
  });
}

void DeviceArrays::update(std::span<const FlatBlock> blocks, const train::SgdStep& step,
                          float* weights, const float* gradients, float* m) {
  in_few_words([&] {
    for (const Range& range : ranges_of(blocks, at_once_)) {
      const float decay = range.decay ? step.weight_decay : 0.0F;
      const at::Tensor w = of(weights + range.begin, range.elements);
      const at::Tensor momentum = of(m + range.begin, range.elements);
      at::Tensor gradient = temporary(0, range.elements), change = temporary(1, range.elements);
      at::mul_out(gradient, of(gradients + range.begin, range.elements),
                  number(step.gradient_scale));
      momentum.mul_(step.momentum).add_(gradient.add_(at::mul_out(change, w, number(decay))));
      w.sub_(at::mul_out(change, momentum, number(step.learning_rate)));
    }
  });
}

Result<void> DeviceArrays::update(std::int64_t rows, std::int64_t columns,
                                  const train::MuonStep& step, float* weights,
                                  const float* gradients, float* m) {
  return in_few_words([&]() -> Result<void> {
    const std::int64_t elements = rows * columns;
    const at::Tensor w = of(weights, elements), momentum = of(m, elements);
    const at::Tensor gradient = of(gradients, elements) * step.gradient_scale;
    momentum.mul_(step.momentum).add_(gradient);
    const at::Tensor direction = gradient + momentum * step.momentum;
    TESON_TRY_VOID(orthogonalize(device_, direction.mutable_data_ptr<float>(), rows, columns));
    w.mul_(1.0F - step.learning_rate * step.weight_decay)
        .sub_(direction * train::muon_step_length(rows, columns, step));
    return {};
  });
}

void DeviceArrays::average(std::span<const FlatBlock> blocks, const float* changes, float passes,
                           float* weights) {
  in_few_words([&] {
    for (const Range& range : ranges_of(blocks, at_once_)) {
      of(weights + range.begin, range.elements)
          .add_(temporary(0, range.elements)
                    .copy_(of(changes + range.begin, range.elements))
                    .div_(passes));
    }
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
