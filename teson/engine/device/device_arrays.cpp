#include "teson/engine/device/device_arrays.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>
#include <memory>
#include <optional>
#include <stdexcept>
#include <utility>
#include <vector>

#include <ATen/TensorOperators.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/div.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/mul.h>
#include <ATen/ops/scalar_tensor.h>
#include <ATen/ops/sqrt.h>
#include <ATen/ops/sub.h>
#include <c10/core/Event.h>
#include <c10/core/StreamGuard.h>

#include "teson/engine/device/choose_transport.h"
#include "teson/engine/device/event_clock.h"
#include "teson/engine/device/side_stream.h"
#include "teson/engine/torch_backend.h"
#include "teson/engine/torch_error.h"
#include "teson/plan/device_buffers.h"
#include "teson/train/optim/adamw.h"
#include "teson/train/optim/muon.h"
#include "teson/train/optim/sgd.h"

namespace teson::engine {
namespace {

using train::FlatBlock;

// Pieces that are further apart are copied one by one.
constexpr std::int64_t stride_max = 8 * train::flat_block;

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

// An exception of libtorch carries a page of calls.
template <typename Work>
auto in_few_words(const Work& work) {
  try {
    return work();
  } catch (const std::exception& error) {
    throw std::runtime_error(from_torch("arrays of the trainer", error).value().message);
  }
}

class DeviceArrays final : public train::Arrays {
 public:
  DeviceArrays(c10::Device device, std::int64_t elements, std::optional<ArrayKernels> fused)
      : device_(device),
        fused_(std::move(fused)),
        at_once_(plan::workspace_elements(elements)),
        workspace_(at::empty({2, at_once_}, at::device(device).dtype(at::kFloat))),
        keys_(digest_keys(device)) {}

  train::Array allocate(std::size_t elements) override { return array_in(device_, elements); }
  void clear(float* array, std::size_t elements) override {
    in_few_words([&] { of(array, elements).zero_(); });
  }
  void copy(std::span<const float> from, float* to) override {
    in_few_words([&] { of(to, from.size()).copy_(of(from.data(), from.size())); });
  }
  void add(float* left, const float* right, std::size_t elements) override {
    in_few_words([&] { of(left, elements).add_(of(right, elements)); });
  }
  void sum_in_order(std::span<const train::OrderedSum> sums, int terms) override {
    if (!fused_) return Arrays::sum_in_order(sums, terms);
    in_few_words([&] { fused_->sum_in_order(sums, terms); });
  }

  bool on_device() const override { return true; }
  Result<std::unique_ptr<train::Transport>> connect(
      comm::Communicator& peers, const train::TransportOptions& options) override {
    return in_few_words([&] { return choose_transport(device_, *this, peers, options); });
  }
  bool has_fabric() const override { return prefers_nccl(); }
  std::unique_ptr<train::SideStream> open_side_stream() override {
    return in_few_words([&] { return side_stream(device_); });
  }
  std::unique_ptr<profile::DeviceClock> open_clock() override {
    return in_few_words([&] { return event_clock(device_); });
  }
  train::Array allocate_copy(std::size_t elements) override {
    return array_in(at::TensorOptions().pinned_memory(true), elements);
  }
  void read(const float* array, std::span<float> into) override {
    in_few_words([&] { host_view(into).copy_(of(array, into.size())); });
  }
  void write(std::span<const float> from, float* array) override {
    in_few_words([&] { of(array, from.size()).copy_(host_view(from)); });
  }
  Reader concurrent_reader() override {
    const c10::impl::VirtualGuardImpl streams(device_.type());
    if (!reader_stream_) reader_stream_ = streams.getStreamFromGlobalPool(device_);
    const auto queued = std::make_shared<c10::Event>(device_.type());
    queued->record(streams.getStream(device_));
    return [this, queued, stream = *reader_stream_](const float* array, std::span<float> into) {
      const c10::StreamGuard on_own_stream(stream);
      queued->block(stream);
      read(array, into);
    };
  }

  void square_sums(std::span<const FlatBlock> blocks, const float* gradients,
                   std::span<double> sums) override;
  void digest(std::span<const std::span<const float>> pieces,
              std::span<std::uint64_t> digests) override;

  void update(std::span<const FlatBlock> blocks, const train::AdamWStep& step, float* weights,
              const float* gradients, float* m, float* v) override;
  void update(std::span<const FlatBlock> blocks, const train::SgdStep& step, float* weights,
              const float* gradients, float* m) override;
  Result<void> update(std::int64_t rows, std::int64_t columns, const train::MuonStep& step,
                      float* weights, const float* gradients, float* m) override;
  void average(std::span<const FlatBlock> blocks, const float* changes, float passes,
               float* weights) override;

 private:
  static train::Array array_in(at::TensorOptions place, std::size_t elements) {
    at::Tensor memory = in_few_words(
        [&] { return at::empty({static_cast<std::int64_t>(elements)}, place.dtype(at::kFloat)); });
    return {memory.mutable_data_ptr<float>(), [memory](float*) mutable { memory.reset(); }};
  }
  template <typename Count>
  at::Tensor of(const float* array, Count elements) const {
    return tensor_at(device_, array, {static_cast<std::int64_t>(elements)});
  }
  // The start of one half of the workspace.
  at::Tensor temporary(int half, std::int64_t elements) const {
    return workspace_[half].narrow(0, 0, elements);
  }
  std::int64_t rows_at_once() const { return at_once_ / train::flat_block; }
  using Pieces = std::span<const std::span<const float>>;
  void copy_rows(Pieces pieces, const at::Tensor& rows) const;

  c10::Device device_;
  std::optional<ArrayKernels> fused_;
  std::int64_t at_once_;
  at::Tensor workspace_, keys_;
  std::optional<c10::Stream> reader_stream_;
};

// Piece i goes to row i of [n, flat_block], padded with zeros. One kernel copies all whole blocks
// that lie at equal distances.
void DeviceArrays::copy_rows(Pieces pieces, const at::Tensor& rows) const {
  const auto is_whole = [&](std::size_t i) { return std::ssize(pieces[i]) == train::flat_block; };
  const auto distance = [&](std::size_t i) { return pieces[i].data() - pieces[i - 1].data(); };
  for (std::size_t first = 0, last = 1; first < pieces.size(); first = last++) {
    while (last < pieces.size() && is_whole(first) && is_whole(last) &&
           distance(last) == distance(first + 1) && distance(last) > 0 &&
           distance(last) <= stride_max)
      ++last;
    const auto count = static_cast<std::int64_t>(last - first), width = std::ssize(pieces[first]);
    const std::int64_t stride = count > 1 ? distance(first + 1) : width;
    const at::Tensor to = rows.narrow(0, static_cast<std::int64_t>(first), count);
    if (!is_whole(first)) to.zero_();
    to.narrow(1, 0, width)
        .copy_(of(pieces[first].data(), (count - 1) * stride + width)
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
  in_few_words([&] {
    if (fused_) {
      std::memcpy(sums.data(), fused_->square_sums(pieces).const_data_ptr(), sums.size_bytes());
      return;
    }
    const at::Tensor rows = workspace_.view(at::kDouble).view({rows_at_once(), train::flat_block});
    std::vector<at::Tensor> found;
    for (const Pieces some :
         train::chunks_of(Pieces(pieces), static_cast<std::size_t>(rows_at_once()))) {
      copy_rows(some, rows);
      found.push_back(rows.mul_(rows).sum(1));
    }
    std::copy_n(at::cat(found).cpu().const_data_ptr<double>(), sums.size(), sums.begin());
  });
}

void DeviceArrays::digest(Pieces pieces, std::span<std::uint64_t> digests) {
  if (pieces.empty()) return;
  in_few_words([&] {
    if (fused_) {
      std::memcpy(digests.data(), fused_->digest(pieces, keys_).const_data_ptr(),
                  digests.size_bytes());
      return;
    }
    std::vector<at::Tensor> found;
    for (const Pieces some : train::chunks_of(pieces, static_cast<std::size_t>(rows_at_once()))) {
      const auto rows = [&](int half) {
        return temporary(half, std::ssize(some) * train::flat_block).view({-1, train::flat_block});
      };
      copy_rows(some, rows(0));
      found.push_back(digest_of_words(rows(0).view(at::kLong), rows(1).view(at::kLong), keys_));
    }
    std::memcpy(digests.data(), at::cat(found).cpu().const_data_ptr(), digests.size_bytes());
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
                                             const std::optional<ArrayKernels>& fused) {
  return in_few_words([&] { return std::make_unique<DeviceArrays>(device, elements, fused); });
}

}  // namespace teson::engine
