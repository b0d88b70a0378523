#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <string>

#include "teson/base/error.h"
#include "teson/checkpoint/disk.h"
#include "teson/checkpoint/meta.h"

namespace teson::checkpoint {

/// In Meta::counters of the checkpoint with which a branch begins.
inline constexpr const char* branch_counter = "branch";

/// Makes `to` a hard link where the file system has them, and else a durable copy.
Result<void> link_or_copy(Disk& disk, const std::filesystem::path& from,
                          const std::filesystem::path& to);

/// Publishes the state of the checkpoint `source` again, in the store at `root`, as the start of
/// another history with another configuration. The arrays are hard links where the file system has
/// them, else copies. Like any checkpoint, the new one appears whole or not at all.
Result<void> fork_checkpoint(Disk& disk, const std::filesystem::path& source,
                             const std::filesystem::path& root, std::uint64_t incarnation,
                             std::string config_text, const std::function<void(Meta&)>& amend = {});

}  // namespace teson::checkpoint
