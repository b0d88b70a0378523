#pragma once

#include <cstddef>
#include <cstdint>

namespace teson::train {

/// The most memory that this process has had, in bytes, as the kernel counts it (VmHWM). Memory
/// that it has in common with others would be counted at each of them. So if it has some,
/// `own_common` bytes take the place of what it maps of that now.
std::int64_t memory_peak(std::size_t own_common);

}  // namespace teson::train
