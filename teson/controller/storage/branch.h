#pragma once

#include <cstdint>
#include <optional>
#include <stop_token>
#include <string>

#include "teson/base/error.h"
#include "teson/controller/storage/named_checkpoints.h"
#include "teson/job/config.h"
#include "teson/job/run_folder.h"

namespace teson::data {
class PreparedCorpus;
}

namespace teson::controller {

/// Begins one branch (job/origin.h), and only reads its origin. A branch has begun once it has its
/// checkpoint, so the same command completes what a killed one has left.
class Branch {
 public:
  /// Returns nothing if the run of `config` has begun from there, and so only resumes. `invalid` if
  /// it has begun otherwise, or if the origin cannot serve.
  static Result<std::optional<Branch>> plan(const job::Config& config, const std::string& from);

  /// The origin's configuration in the branch's folder, whose choices the branch keeps.
  const job::Config& before() const { return before_; }
  const job::Config& origin() const { return origin_.config; }
  std::int64_t step() const { return static_cast<std::int64_t>(origin_.entry.id.step); }
  /// A *stage* is a branch with another corpus, batch size or validation data.
  bool is_stage() const { return is_stage_; }

  /// Gives the folder the origin's record of the model, and its tokens unless this is a stage.
  Result<void> take_inputs(const job::RunFolderOptions& options) const;
  /// `invalid` unless `config`, which has kept the origin's choices, can go on from there.
  Result<void> check(const job::Config& config) const;
  /// Gives the locked folder the checkpoint, and the records up to its step. `corpus` is that of a
  /// stage, and else null.
  Result<void> begin(const job::Config& config, const data::PreparedCorpus* corpus,
                     const std::stop_token& stop) const;

 private:
  FoundCheckpoint origin_;
  std::string from_;
  job::Config before_;
  bool is_stage_ = false;
};

/// Whether the run is a branch that has taken no step of its own.
bool is_at_origin(const job::RunPaths& paths);

}  // namespace teson::controller
