#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>

#include "teson/base/error.h"

namespace teson::job {

/// Makes a run in a temporary folder a replay: its workers start from another run's checkpoint,
/// write none, and stop after explaining one step. python/teson/replay.py reads it too.
struct ReplayOrder {
  std::int64_t step = 0;
  std::string checkpoint;  ///< a path or a URL; empty: from the initial weights

  Result<void> write(const std::filesystem::path& run_dir) const;
  /// Nothing in an ordinary run.
  static std::optional<ReplayOrder> read(const std::filesystem::path& run_dir);
};

/// In that folder. Workers leave JSON files there, whose objects "lanes", "parameters" and
/// "samples" are merged key by key.
inline constexpr const char* findings_folder = "findings";
/// So many samples and modules are shown.
inline constexpr std::size_t findings_shown = 5;

}  // namespace teson::job
