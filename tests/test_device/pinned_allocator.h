#pragma once

#include <memory>

#include <c10/core/Allocator.h>

namespace teson::test_device {

/// Allocates ordinary host memory that counts as pinned. New memory holds NaN.
c10::Allocator& pinned_allocator();

/// Shares ownership of the block that contains `address`, so that it outlives a copy in flight.
/// Returns null if the address is not pinned.
std::shared_ptr<void> pinned_owner(const void* address);

inline bool is_pinned(const void* address) {
  return pinned_owner(address) != nullptr;
}

}  // namespace teson::test_device
