#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/reliability/health.h"

namespace teson::reliability {

/// What drivers of GPUs and of networks count. Pure functions of their texts; what cannot be read
/// says nothing.

/// What is asked of `nvidia-smi --query-gpu=… --format=csv,noheader`, as drivers since 470 know it.
inline constexpr std::string_view nvidia_fields =
    "pci.bus_id,ecc.errors.uncorrected.volatile.total,clocks_throttle_reasons.hw_thermal_slowdown,"
    "clocks_throttle_reasons.hw_power_brake_slowdown,pstate";

struct GpuSurvey {
  int gpus = 0;  ///< that were listed
  std::vector<Finding> findings;
};
/// What the answer says, a line a GPU; or why there is none.
GpuSurvey judge_nvidia_answer(std::string_view answer);
/// The same for `amd-smi metric --ecc --json`.
GpuSurvey judge_amd_answer(std::string_view answer);

/// Errors that could not be corrected, from a file that the driver amdgpu keeps for a part of a GPU
/// (ras/umc_err_count and others): "ue: 1\nce: 12\n".
std::int64_t uncorrected_errors(std::string_view text);

/// Frames that came to a network interface.
struct Received {
  std::int64_t whole = 0;
  std::int64_t damaged = 0;
};
std::optional<Finding> judge_interface(const std::string& name, const Received& received);

}  // namespace teson::reliability
