#pragma once

#include <cstdint>
#include <span>
#include <string_view>

#include <ATen/core/Tensor.h>

#include "teson/graph/gpu/kernel_module.h"
#include "teson/train/arrays.h"

namespace teson::engine {

/// The text of array_kernels.cu.
extern const std::string_view array_kernels_source;

/// int64 [2, flat_block / 2]: random, odd, and the same in every process.
at::Tensor digest_keys(c10::Device device);

/// A multilinear hash modulo 2^64 (Lemire and Kaser, 2014) of each row's 64-bit words and of their
/// upper halves, by libtorch's operators. Integer sums are exact in any order. It overwrites
/// `words`, and `upper` of the same shape.
at::Tensor digest_of_words(const at::Tensor& words, const at::Tensor& upper,
                           const at::Tensor& keys);

/// The fused kernels of a device's train::Arrays. Each reads and writes its arrays once, on the
/// current stream. Only square_sums and digest wait for the device.
class ArrayKernels {
 public:
  using Pieces = std::span<const std::span<const float>>;

  /// Compiles the kernels, and compares each with the host's bits. The error is
  /// graph::gpu::unusable.
  static Result<ArrayKernels> load(c10::Device device);

  /// The arrays begin where `weights` does.
  void adamw(const train::AdamWStep& step, bool decays, std::span<float> weights,
             const float* gradients, float* m, float* v) const;
  void sum_in_order(std::span<const train::OrderedSum> sums, int terms) const;
  /// These return one number for each piece, on the host: a double, and 64 bits.
  at::Tensor square_sums(Pieces pieces) const;
  at::Tensor digest(Pieces pieces, const at::Tensor& keys) const;

 private:
  explicit ArrayKernels(graph::gpu::KernelModule module);
  Result<void> check_adamw_and_sums(const at::Tensor& numbers) const;
  Result<void> check_reductions(const at::Tensor& numbers) const;

  graph::gpu::KernelModule module_;
  void *adamw_, *sum_in_order_, *square_sums_, *digest_;
};

}  // namespace teson::engine
