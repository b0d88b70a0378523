#pragma once

#include <cstddef>

#include <c10/core/CachingDeviceAllocator.h>

#include "tests/test_device/race_detector.h"

namespace teson::test_device {

/// Like CUDA's caching allocator, it reuses a freed block at once on the stream that allocated it.
/// New memory holds NaN. The host gets SIGSEGV if it dereferences a device address.
c10::DeviceAllocator& device_allocator();

/// Throws unless the range lies within one live allocation.
c10::Device device_of(const void* address, std::size_t bytes, const char* operation);

/// The bytes from an address to the end of its allocation; 0 outside any.
std::size_t bytes_allocated_from(const std::byte* address);

/// Returns the host memory that backs a device address.
std::byte* backing_memory(const void* address);

/// Checks the bounds of an access and passes it to the race detector.
void queue_access(int stream, const Access& access);

}  // namespace teson::test_device
