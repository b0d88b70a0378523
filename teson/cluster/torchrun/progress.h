#pragma once

#include <map>
#include <optional>
#include <set>
#include <string>

#include "teson/cluster/control/run_context.h"
#include "teson/cluster/torchrun/history.h"
#include "teson/cluster/torchrun/supervisor.h"

namespace teson::cluster::torchrun {

/// Turns the ranks' reports into the job's steps and checkpoints, and checks each resume against
/// fingerprints.jsonl. Ranks count their steps from the start of an attempt.
class Progress {
 public:
  static Result<Progress> open(const RunContext& run, Reports reports);

  void begin_attempt(int world_size);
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
  /// The steps of this attempt's complete checkpoints.
  const std::set<std::int64_t>& saved() const { return attempt_.saved; }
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
    std::set<std::int64_t> saved{};
    std::deque<Fingerprint> repeated{};
    std::set<std::string> differences{};
  };

  Progress(const RunContext& run, Reports reports, job::RecordWriter file)
      : run_(run), reports_(std::move(reports)), file_(std::move(file)) {}
  void announce(const Landing& landing, Instant began);
  void compare(const Fingerprint& again);
  void complete_saves(bool has_ended = false);
  void record(const nlohmann::ordered_json& line, bool is_durable);

  const RunContext& run_;
  Reports reports_;
  job::RecordWriter file_;
  bool has_failed_to_record_ = false;
  History history_;
  std::uint64_t attempts_ = 0;
  std::optional<Instant> last_step_;
  Attempt attempt_;
};

}  // namespace teson::cluster::torchrun
