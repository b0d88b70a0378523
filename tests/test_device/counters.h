#pragma once

#include <cstddef>
#include <string>

namespace teson::test_device {

/// These update `Counters`, and replace PID.json atomically when one of its values changes.
void count_device_bytes(int device_index, std::ptrdiff_t change);
void count_pinned_bytes(std::ptrdiff_t change);
void count_nccl_bytes(std::ptrdiff_t change);
/// Returns the number of this group within its scope, from 1.
int count_group(const std::string& scope);

/// Notes the launch of a fused kernel that has read and written so many bytes.
void count_kernel(std::size_t bytes);

}  // namespace teson::test_device
