#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "teson/base/error.h"

namespace teson::checkpoint {

/// The processes that write one checkpoint together. Each has a part of every section, in files of
/// its own. Rank 0 makes the folder and publishes it.
struct WriteTeam {
  int rank = 0;
  int size = 1;
  /// Gives everybody's text, by rank. All make the same calls in the same order; an error, when one
  /// of them is gone, ends the write. Not called for a team of one.
  std::function<Result<std::vector<std::string>>(std::string own)> gather;
  /// Called on rank 0 when all parts are written. An error ends the write.
  std::function<Result<void>(std::uint64_t step)> before_publishing = {};
};

}  // namespace teson::checkpoint
