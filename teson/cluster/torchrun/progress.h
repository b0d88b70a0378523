#pragma once

#include <map>
#include <optional>
#include <set>
#include <string>

#include "teson/cluster/control/run_context.h"
#include "teson/cluster/torchrun/history.h"
#include "teson/cluster/torchrun/supervisor.h"

namespace teson::cluster::torchrun {

/// What the groups of a job have in common. There are several only with torchft.
struct JobProgress {
  static Result<JobProgress> open(const RunContext& run, Reports reports);

  Reports reports;
  job::RecordWriter file;  ///< fingerprints.jsonl
  bool has_failed_to_record = false;
  History history{};
  std::set<std::int64_t> saved{};  ///< the steps of complete checkpoints since the last resume
  std::set<int> stepping{};        ///< the groups that have made a step, and still run
  std::set<int> members{};         ///< those of the present epoch
  std::uint64_t epoch = 0;
  std::uint64_t incarnation = 0;  ///< counts the starts from a checkpoint or from nothing
  std::optional<Instant> last_step{};
};

/// Turns the reports of one group's ranks into the job's steps and checkpoints, and checks each
/// resume against fingerprints.jsonl. Ranks count their steps from the start of an attempt.
class Progress {
 public:
  Progress(const RunContext& run, JobProgress& job, int replica)
      : run_(run), job_(job), replica_(replica) {}

  void begin_attempt(int world_size);
  void end_attempt() { job_.stepping.erase(replica_); }
  /// Whether another group has the job's state.
  bool has_peers() const { return job_.stepping.size() > job_.stepping.count(replica_); }
  /// Returns where the attempt has landed, once all ranks have made its first step.
  std::optional<Landing> on_step(JsonFields& message);
  /// A rank is about to write, and waits until this has returned.
  void on_write(JsonFields& message);
  void on_written(std::int64_t count);
  /// A rank's framework has finished its checkpoint.
  void on_saved(std::int64_t count);
  /// All ranks have exited by themselves, so what they wrote is complete.
  void on_clean_exit() { complete_saves(/*has_ended=*/true); }

  const History& history() const { return history_; }
  /// Whether the ranks wait for a verdict after their first step.
  bool awaits_landing() const { return !attempt_.base; }
  /// The steps that all ranks have made in this attempt, and the job's step after them.
  std::int64_t count() const { return attempt_.count; }
  std::int64_t step() const { return attempt_.base.value_or(0) + attempt_.count; }
  const std::set<std::int64_t>& saved() const { return job_.saved; }
  bool is_comparing() const { return awaits_landing() || !attempt_.repeated.empty(); }
  /// What has differed in the repeated steps.
  const std::set<std::string>& differences() const { return attempt_.differences; }

 private:
  struct OpenSave {
    std::size_t index = 0;  ///< in History::saves
    int writes = 0;         ///< under way
  };
  struct Attempt {
    int world_size = 0;
    std::optional<std::int64_t> base{};  ///< the step that it resumed from
    std::int64_t count = 0;
    std::map<std::int64_t, std::map<int, Fingerprint>> reported{};
    std::map<std::int64_t, OpenSave> open_saves{};
    std::map<std::int64_t, int> ranks_saved{};
    std::deque<Fingerprint> repeated{};
    std::set<std::string> differences{};
  };

  void commit(const Fingerprint& all, double rate, double seconds, Instant began);
  void announce(const Landing& landing, Instant began);
  void compare(const Fingerprint& again);
  void complete_saves(bool has_ended = false);
  void record(const nlohmann::ordered_json& line, bool is_durable);

  const RunContext& run_;
  JobProgress& job_;
  History& history_ = job_.history;
  const int replica_;
  Attempt attempt_;
};

}  // namespace teson::cluster::torchrun
