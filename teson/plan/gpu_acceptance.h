#pragma once

#include <cstdint>
#include <string>

#include "teson/base/error.h"

namespace teson::plan {

/// What the admission check has measured on one GPU.
struct GpuMeasurement {
  std::string name;                 ///< as the driver reports it
  std::int64_t wrong_elements = 0;  ///< of a matmul with a known result
  double memory_bytes_per_s = 0;    ///< reads and writes of a copy within the GPU
  double host_bytes_per_s = 0;      ///< of a copy from the host
};

/// Fails for a wrong result, or if a known product (device.h) is so slow that it must be faulty.
/// The limits are far below the data sheets, since no real GPU has calibrated them.
Result<void> accept_gpu(const GpuMeasurement& gpu);

}  // namespace teson::plan
