#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>

#include "teson/base/error.h"

namespace teson::checkpoint {

/// An array that a write copies one block at a time, so that no system call uses its memory.
struct Source {
  std::uint64_t bytes = 0;
  /// Called on the writing thread. An error ends the write.
  std::function<Result<void>(std::uint64_t offset, std::span<std::byte> into)> read;
};

}  // namespace teson::checkpoint
