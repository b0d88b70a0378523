#include "teson/plan/gpu_acceptance.h"

#include "teson/plan/device.h"

namespace teson::plan {

Result<void> accept_gpu(const GpuMeasurement& gpu) {
  if (gpu.wrong_elements > 0) {
    return fail(ErrorKind::failed, "{} elements of a matmul are wrong", gpu.wrong_elements);
  }
  const Device* const product = find_product(gpu.name);
  if (product == nullptr || product->memory_bytes == 0) return {};
  const auto check = [](const char* what, double found, double least) -> Result<void> {
    if (found >= least) return {};
    return fail(ErrorKind::failed, "{} bandwidth is {:.1f} GB/s, expected over {:.0f}", what,
                1e-9 * found, 1e-9 * least);
  };
  TESON_TRY_VOID(check("memory", gpu.memory_bytes_per_s, product->memory_bytes / 10));
  constexpr double host_bytes_per_s_min = 2e9;  // one lane of PCIe 4.0
  return check("host-to-device", gpu.host_bytes_per_s, host_bytes_per_s_min);
}

}  // namespace teson::plan
