#pragma once

#include <filesystem>
#include <string_view>

#include "teson/base/error.h"
#include "teson/base/fd.h"

namespace teson::job {

/// The contents of a RunLock's file that a takeover has replaced. It tells RunLock::take to ignore
/// the lock on the folder, which cannot be replaced, and which a frozen holder still has.
inline constexpr const char* broken_lock_text = "taken over\n";

/// A folder held for one run by the process that owns the run: until the lock goes or the process
/// ends, however it ends (flock). A file in the folder says who holds it. Move-only.
class RunLock {
 public:
  RunLock() = default;
  /// Makes the file `name` in `folder`, which must exist. `overloaded` while a living run holds it:
  /// named are its process, its folder where that is another, and `advice`, which follows "stop
  /// that one first, or".
  static Result<RunLock> take(const std::filesystem::path& folder, std::string_view name,
                              const std::filesystem::path& run_dir, std::string_view advice);

  /// The locked folder, wherever it is by now.
  int folder() const { return folder_.get(); }

 private:
  Fd folder_, file_;
};

}  // namespace teson::job
