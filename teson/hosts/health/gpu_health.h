#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/reliability/health.h"

namespace teson::hosts {

/// Begins a finding that says nothing about the host: a checker is missing, hangs or is unreadable.
inline constexpr std::string_view gpus_not_checked = "GPUs are not checked: ";

/// Asks `nvidia-smi` and `amd-smi`, where they are installed, about this host's GPUs. Fewer than
/// `expected` is a finding too. It takes seconds, or a minute if a driver hangs.
std::vector<reliability::Finding> examine_gpus(int expected);

/// The admission check, which finds nothing on a host that passes. It takes seconds for each GPU.
/// `teson-worker` checks that there are so many GPUs, and their matmuls and bandwidths. A `python`
/// checks instead that its own torch computes correctly on those that it sees. So does Tesón's
/// own Python where the worker cannot run beside the installed torch.
std::optional<reliability::Finding> admit_gpus(int gpus, const std::string& python = "");

}  // namespace teson::hosts
