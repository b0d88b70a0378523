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

  double flops() const { return matmul_flops + attention_flops; }
  PassWork& operator+=(const PassWork& other) {
    launches += other.launches;
    matmul_flops += other.matmul_flops;
    attention_flops += other.attention_flops;
    pointwise_bytes += other.pointwise_bytes;
    return *this;
  }
};

/// A roofline with one kernel at a time. The host launches beside it, unless it is the slower one.
/// `peak_flops`: the device's, in the type that the pass computes in.
inline double seconds_of(const PassWork& work, const Device& device, double peak_flops) {
  constexpr double host_launch_s = 20e-6, device_launch_s = 2e-6;  // assumed
  const auto launches = static_cast<double>(work.launches);
  const double matmuls = work.matmul_flops + work.attention_flops / attention_share;
  return std::max(launches * host_launch_s,
                  launches * device_launch_s + matmuls / (device.matmul_share * peak_flops) +
                      static_cast<double>(work.pointwise_bytes) / device.memory_rate());
}

}  // namespace teson::plan
