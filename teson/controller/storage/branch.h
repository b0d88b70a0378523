#pragma once

#include <optional>
#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/controller/storage/named_checkpoints.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"

namespace teson::cluster {

/// A *branch* is a run that begins with another run's checkpoint, its *origin*. That run is only
/// read. This file in the branch's folder has three lines: the step, the other run's folder, and
/// the argument of --start-from.
inline constexpr const char* origin_file = "origin";

/// Begins one branch, in two calls. A branch has begun once it has its checkpoint, so the same
/// command completes what a killed one has left.
class Branch {
 public:
  /// Returns nothing if the run of `config` has begun from there, and so only resumes. `invalid` if
  /// it has begun otherwise, or if the origin cannot serve.
  static Result<std::optional<Branch>> plan(const job::Config& config, const std::string& from);

  /// The origin's configuration in the branch's folder, whose choices the branch keeps.
  const job::Config& before() const { return before_; }
  /// Gives the folder the origin's tokens, and its record of the model.
  Result<void> take_inputs(const job::RunFolderOptions& options) const;
  /// Gives it the checkpoint, and the records up to that step. `config` has kept those choices.
  Result<void> begin(const job::Config& config, const job::RunFolderOptions& options,
                     const std::stop_token& stop) const;

 private:
  FoundCheckpoint origin_;
  std::string from_;
  job::Config before_;
};

/// Whether the run is a branch that has taken no step of its own.
bool is_at_origin(const job::RunPaths& paths);

}  // namespace teson::cluster
