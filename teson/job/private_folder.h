#pragma once

#include <filesystem>

#include "teson/base/error.h"

// Tesón's own folders hold a job's arguments, data and state, so only their owner may enter them.
// With TESON_SHARE=1 they follow the umask instead: docs/guides/security.md.
namespace teson::job {

/// The mode for mkdir(2).
unsigned own_folder_mode();

/// As make_folders, but `path` itself gets that mode if it is new.
Result<void> make_own_folder(const std::filesystem::path& path);

/// Closes an existing folder to other users, or warns if that is impossible, as on a file system
/// without modes, or on a volume that is another user's.
void close_to_others(const std::filesystem::path& path);

}  // namespace teson::job
