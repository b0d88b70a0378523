#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "teson/torchrun/failures.h"
#include "teson/torchrun/fallback.h"
#include "teson/torchrun/nodes.h"
#include "teson/torchrun/progress.h"
#include "teson/torchrun/snapshots.h"

namespace teson::torchrun {

/// What follows an attempt, unless its ranks simply succeed or fail: a restart or the end of the
/// run. `run_end` takes precedence.
struct Sequel {
  std::string restart{};  ///< the reason for a restart that --max-restarts does not count
  std::optional<job::RunEnd> run_end{};

  bool is_set() const { return !restart.empty() || run_end; }
};

/// Decides which checkpoint each attempt of one group resumes from, and whether the attempt may
/// continue from the state that its script has loaded.
class Resumption {
 public:
  Resumption(const controller::RunContext& run, JobProgress& job, const Nodes& nodes, int replica)
      : run_(run), job_(job), nodes_(nodes), replica_(replica) {}

  /// `label` names the attempt's kept files.
  void begin_attempt(std::string label);
  /// Takes the first node's answer to `survey`, and returns our fields of the order `start`.
  nlohmann::ordered_json on_surveyed(JsonFields& message);
  void on_chose(JsonFields& message);
  void on_compared(JsonFields& message);

  /// Whether the steps so far are enough for `check`.
  bool is_check_due() const;
  /// Whether the attempt has steps to check, but no checkpoint that it might still load.
  bool has_nothing_to_load() const;
  /// Gives the verdict on the resume. `save`: what a rank is about to write, or null.
  /// `is_strict`: any doubt ends the run, as for --check.
  Sequel check(const Save* save, bool is_strict);
  /// Judges the steps that have followed an accepted resume. Call it after each step and `check`.
  Sequel check_steps();
  /// All ranks have succeeded before any step was checked. `has_failed`: work is left all the same.
  Sequel on_end_without_steps(bool has_failed);
  /// All ranks have succeeded. `has_work_left`: they have exited early, as at a time limit.
  void on_success(bool has_work_left);
  /// What a failed attempt is put down to, if its start from a saved state has failed. The next
  /// attempt then tries without that state.
  enum class Excuse : std::uint8_t {
    none,
    our_choice,  ///< a snapshot, or a --resume that Tesón should not have added
    checkpoint,
  };
  /// `may_restart`: --max-restarts allows another attempt.
  Excuse on_failure(const RankFailure& failure, bool may_restart);

  const std::string& label() const { return label_; }
  const Choice& choice() const { return choice_; }
  /// The progress of the current attempt.
  Progress& progress() { return *progress_; }
  const Progress& progress() const { return *progress_; }
  Fallback& fallback() { return fallback_; }
  Snapshots& snapshots() { return snapshots_; }

 private:
  bool has_checkpoint() const {
    return history_.newest_complete_save(Save::Content::state) != nullptr;
  }
  Sequel repeat_code_after_save(std::int64_t resumed_step);
  void accept(const Landing& landing);
  void begin_new_run(const std::string& reason);
  void announce_same_run(const std::string& more);

  const controller::RunContext& run_;
  JobProgress& job_;
  const Nodes& nodes_;
  const int replica_;
  const History& history_ = job_.history;
  Fallback fallback_{job_, /*inherits=*/replica_ == 0};
  Snapshots snapshots_{run_, job_};
  // Of the attempt:
  std::optional<Progress> progress_{std::in_place, run_, job_, replica_, false};  ///< always set
  std::string label_;
  std::int64_t began_ns_ = 0;
  Choice choice_;
};

}  // namespace teson::torchrun
