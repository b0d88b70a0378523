#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>

#include "teson/controller/control/run_context.h"
#include "teson/controller/control/supervisor.h"
#include "teson/torchrun/history.h"
#include "teson/torchrun/options.h"
#include "teson/torchrun/repetition.h"
#include "teson/torchrun/restart_timer.h"

namespace teson::torchrun {

/// Returns an empty history if the run has none.
History read_history(const job::RunPaths& paths);

/// The progress that all replica groups of a job share: its history, and the file that records the
/// history. A job has several groups only with torchft.
struct JobProgress {
  static Result<JobProgress> open(const controller::RunContext& run,
                                  controller::Supervisor::Reports reports);

  /// Appends to fingerprints.jsonl. A failure is only a warning. A durable line is on disk
  /// when this returns, unless the storage has stalled for some seconds.
  void record(const nlohmann::ordered_json& line, bool is_durable);
  void record_notes(bool is_durable);
  void set_unfinished_step(std::int64_t step);
  /// Starts a new run when the repeated command turns out to be another experiment. Moves the
  /// records aside, and forgets the history. `label` and `began_ns` are those of the current
  /// attempt, whose files belong to the new run.
  void begin_new_run(const controller::RunContext& run, const std::string& label,
                     std::int64_t began_ns);
  /// Times what a group does from the job's last step on.
  RestartTimer& restart_timer(int replica) {
    return restart_timers.try_emplace(replica, last_step.value_or(now())).first->second;
  }

  controller::RunJournal& journal;
  Settings settings;
  controller::Supervisor::Reports reports;
  controller::RecordFile file;
  bool has_failed_to_record = false;
  History history{};
  /// Set from the start of a later session until it is known whether the session continues the run.
  std::optional<Repetition> repetition{};
  std::set<std::int64_t> saved{};  ///< the steps of complete checkpoints since the last resume
  std::set<int> stepping{};        ///< the groups that have made a step, and still run
  std::set<int> members{};         ///< the groups of the current membership epoch
  std::int64_t torchft_base = 0;   ///< the job's step minus that of the live groups' Managers
  std::uint64_t epoch = 0;
  std::uint64_t incarnation = 0;  ///< counts the starts from a checkpoint or from nothing
  std::map<int, RestartTimer> restart_timers{};  ///< by group; each step clears them
  std::optional<Instant> last_step{};
  bool has_diverged = false;      ///< the last step has diverged
  double usual_step_seconds = 0;  ///< the shorter of the last two steps, since a save may delay one
  /// The script's last error of its own, after `step`. Only a restart with the same data cures it.
  struct OwnError {
    std::string text;
    std::int64_t step = 0;
  };
  std::optional<OwnError> own_error{};
  // Of the script's newest checkpoint in this session:
  double save_stall_seconds = 0;
  double save_write_seconds = 0;    ///< from the beginning of the last save until it was complete
  std::int64_t save_gap_steps = 0;  ///< the steps since the previous checkpoint
};

}  // namespace teson::torchrun
