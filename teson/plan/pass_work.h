#pragma once

#include <algorithm>
#include <cstdint>

#include "teson/plan/device.h"

namespace teson::plan {

/// What one forward and backward pass asks of a GPU, recomputation included, without collectives.
struct PassWork {
  std::int64_t launches = 0;  ///< calls of operators and fused kernels
  double matmul_flops = 0, attention_flops = 0;
  std::int64_t pointwise_bytes = 0;  ///< that all other calls read and write
  std::int64_t bf16_gradients = 0;   ///< the elements that are reduce-scattered in bf16

  double flops() const { return matmul_flops + attention_flops; }
  PassWork& operator+=(const PassWork& other) {
    launches += other.launches;
    matmul_flops += other.matmul_flops;
    attention_flops += other.attention_flops;
    pointwise_bytes += other.pointwise_bytes;
    bf16_gradients += other.bf16_gradients;
    return *this;
  }
};

/// A roofline with one kernel at a time. The host launches beside it, unless it is the slower one.
/// `peak_flops`: the device's, in the type that the pass computes in.
///
/// Matmuls run at 0.5 of the peak. That is fitted to torchtitan's compiled Llama 3 8B on 8 H100s
/// that were limited to 500 W (its benchmarks/llama3_h100_202412_torchtitan.md), so expect more at
/// 700 W. On an A100 they run at 0.75, fitted to its 2,973 tokens/s on 64 of them. The other rates
/// are assumed:
/// - attention: 0.43 of the matmuls' rate, from 280 TFLOP/s on an H100, and less for the
///   deterministic backward pass;
/// - pointwise kernels and the optimizer: 0.8 of the memory bandwidth;
/// - NVLink and the network: 0.75 of the link.
inline double seconds_of(const PassWork& work, const Device& device, double peak_flops) {
  constexpr double host_launch_s = 20e-6, device_launch_s = 2e-6;  // assumed
  const auto launches = static_cast<double>(work.launches);
  const double matmuls = work.matmul_flops + work.attention_flops / attention_share;
  return std::max(launches * host_launch_s,
                  launches * device_launch_s + matmuls / (device.matmul_share * peak_flops) +
                      static_cast<double>(work.pointwise_bytes) / device.memory_rate());
}

}  // namespace teson::plan
