#pragma once

#include <cstdint>
#include <filesystem>

namespace teson::job {

// What this process and its children may use of the machine, within the limits of a container or a
// SLURM job (cgroups v1 and v2). /proc and /sys are looked for under `root`.

/// The physical cores in its CPU affinity, or the whole cores of its CPU quota if those are fewer.
/// At least 1. As in PyTorch, hyperthreads do not count, since they share a core's vector units.
int usable_cores(const std::filesystem::path& root = "/");

/// In bytes, whether free or not.
std::int64_t usable_memory(const std::filesystem::path& root = "/");

}  // namespace teson::job
