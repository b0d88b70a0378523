#pragma once

#include <cstddef>
#include <memory>
#include <span>

#include "teson/base/error.h"
#include "teson/base/fd.h"

namespace teson::train {

class Group;

/// Together: a file in memory, of so many zeros, that all ranks of a group have open. It takes
/// memory where it is written to, and goes with the last process that maps it. No descriptor, at
/// all ranks alike, where they are not on one host, or a limit of the system might forbid it.
/// Errors are those of the communicator.
Result<Fd> open_group_memory(const Group& group, std::size_t bytes);

/// The first bytes of the file.
Result<std::shared_ptr<std::byte[]>> map_group_memory(const Fd& file, std::size_t bytes);

/// Puts a part of the file in the place of `pages`, which come from allocate_pages. `offset`: whole
/// pages. What stands in `kept`, pieces of them, is written to the file.
Result<void> put_group_memory(const Fd& file, std::size_t offset, std::span<std::byte> pages,
                              std::span<const std::span<const std::byte>> kept);

}  // namespace teson::train
