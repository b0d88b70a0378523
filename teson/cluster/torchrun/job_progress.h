#pragma once

#include <cstdint>
#include <optional>
#include <set>

#include "teson/cluster/control/run_context.h"
#include "teson/cluster/torchrun/history.h"
#include "teson/cluster/torchrun/supervisor.h"

namespace teson::cluster::torchrun {

/// What the groups of a job have in common. There are several only with torchft.
struct JobProgress {
  static Result<JobProgress> open(const RunContext& run, Reports reports);

  /// Appends to fingerprints.jsonl. A failure is only a warning. A durable line is on disk
  /// when this returns, unless the storage has stalled for some seconds.
  void record(const nlohmann::ordered_json& line, bool is_durable);
  void record_notes(bool is_durable);

  RunJournal& journal;
  Reports reports;
  RecordFile file;
  bool has_failed_to_record = false;
  History history{};
  bool was_completed = false;      ///< in the last session, and no step has been accepted since
  std::set<std::int64_t> saved{};  ///< the steps of complete checkpoints since the last resume
  std::set<int> stepping{};        ///< the groups that have made a step, and still run
  std::set<int> members{};         ///< those of the present epoch
  std::uint64_t epoch = 0;
  std::uint64_t incarnation = 0;  ///< counts the starts from a checkpoint or from nothing
  std::optional<Instant> last_step{};
  bool has_diverged = false;      ///< in that step
  double usual_step_seconds = 0;  ///< the lesser of the last two, since a save may delay one
  // Of the script's newest checkpoint in this session:
  double save_stall_seconds = 0;
  std::int64_t save_gap_steps = 0;  ///< since the one before
};

}  // namespace teson::cluster::torchrun
