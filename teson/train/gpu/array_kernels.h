#pragma once

#include <cstdint>
#include <span>
#include <string_view>
#include <vector>

#include "teson/cuda/gpu.h"
#include "teson/cuda/kernel_module.h"
#include "teson/train/arrays.h"

namespace teson::train {

struct AdamWStep;

/// The text of array_kernels.cu.
extern const std::string_view array_kernels_source;

/// [2, flat_block / 2]: random, odd, and the same in every process. A digest is a multilinear hash
/// modulo 2^64 (Lemire and Kaser, 2014) of a piece's 64-bit words and of their upper halves, with
/// these keys. Integer sums are exact in any order.
std::vector<std::uint64_t> digest_keys();

/// The fused kernels of a device's Arrays. Each reads and writes its arrays once, on the current
/// stream. Only square_sums and digest wait for the device.
class ArrayKernels {
 public:
  using Pieces = std::span<const std::span<const float>>;

  /// Compiles the kernels, and compares each with the host's bits. The error is cuda::unusable,
  /// except that a lack of memory is thrown.
  static Result<ArrayKernels> load(const cuda::Gpu& gpu);

  /// The arrays begin where `weights` does.
  void adamw(const AdamWStep& step, bool decays, std::span<float> weights, const float* gradients,
             float* m, float* v) const;
  void sum_in_order(std::span<const OrderedSum> sums, int terms) const;
  /// These give one number for each piece, on the host. `keys` are digest_keys on the device.
  void square_sums(Pieces pieces, std::span<double> sums) const;
  void digest(Pieces pieces, const std::uint64_t* keys, std::span<std::uint64_t> digests) const;

 private:
  ArrayKernels(const cuda::Gpu& gpu, cuda::KernelModule module);
  template <typename Number, typename... Others>
  void reduce(void* kernel, Pieces pieces, std::span<Number> results, Others... others) const;
  Result<void> check_adamw_and_sums(const std::vector<float>& numbers) const;
  Result<void> check_reductions(const std::vector<float>& numbers) const;

  cuda::Gpu gpu_;
  cuda::KernelModule module_;
  void *adamw_, *sum_in_order_, *square_sums_, *digest_;
};

}  // namespace teson::train
