#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "teson/torchrun/progress.h"

namespace teson::torchrun {

/// Decides when the ranks take a snapshot, and whether an attempt resumes from one. A snapshot is a
/// checkpoint in the framework's own format that the script never sees;
/// python/teson/torchrun/snapshots writes it. A run has at most one complete snapshot, always newer
/// than the script's own checkpoint, and one snapshot in progress. The run's Notes record both.
class Snapshots {
 public:
  Snapshots(const controller::RunContext& run, JobProgress& job);

  /// Returns the field "snapshot" of `start`.
  nlohmann::ordered_json begin_attempt(int processes);
  /// To be called with every report of a rank on `node`. Returns false if the attempt must be
  /// restarted.
  bool on_report(const Progress& progress, int node, RankReport kind, JsonFields& message);
  /// To be called after each step. Returns the field "snapshot" of `save_at` if a snapshot is due.
  /// `label`: the attempt's label, or empty if the ranks cannot be asked to save now.
  nlohmann::ordered_json on_step(Progress& progress, const std::string& label);
  /// To be called once no rank runs any more.
  void end_attempt();

  /// The interval that --snapshots asks for between saves of the given cost; infinite for "off".
  double interval_seconds(double stall_seconds, double write_seconds) const;

  bool is_loaded() const { return attempt_.is_loaded; }
  /// Checks a resume from a snapshot. Returns false if the attempt must be restarted from the
  /// script's own checkpoint.
  bool accepts(const Landing& landing);
  /// Checks after each step that a resume from a snapshot has not changed the steps. Returns false
  /// if the attempt must be restarted from the script's own checkpoint.
  bool accepts_steps(const Progress& progress);
  /// The attempt has failed before its verdict. Returns whether the snapshot gets the blame.
  bool on_failed_start(bool may_be_from_loading);
  /// Disables snapshots for this session, and removes the current snapshot.
  void give_up(const std::string& why);
  /// Removes the current snapshot, if any.
  void drop();
  /// The folders that the nodes are to remove.
  std::vector<std::string> take_obsolete() { return std::exchange(obsolete_, {}); }

 private:
  /// The largest figures that the ranks have reported.
  struct Cost {
    double stall_seconds = 0;
    double next_stall_seconds = 0;  ///< expected; shorter once the ranks can write to memory
    double write_seconds = 0;
    std::map<int, double> bytes{};  ///< the sum for each node
  };
  struct Request {
    Snapshot snapshot{};
    Cost cost{};
    int answers = 0;
    std::string error{};
  };
  struct Attempt {
    int stage = 0;
    int offers = 0;  ///< the ranks that have offered snapshots in `stage`
    std::int64_t steps_without = 0;
    int ended_stage = -1;
    std::string folder{};
    std::string obstacle{};
    bool is_loaded = false;
    std::optional<Request> request{};
    Instant last_saved{};  ///< the time of the last snapshot request or checkpoint
    std::size_t own_saves = 0;
  };

  void on_written(const Progress& progress, int node, JsonFields& message);
  void complete(const Request& request);
  void abandon_request();
  const Save* own_checkpoint() const;
  void drop_if_superseded();
  /// Switches to `successor` in a single record, so that a crash leaves the run with either the old
  /// or the new snapshot.
  void replace_by(const Snapshot& successor);
  void give_way(const std::string& why);
  void reject(const std::string& why, bool is_final);
  void count_failure(const std::string& why);
  /// Why no snapshot is taken at present; empty if snapshots may be taken.
  std::string reason_against(const Progress& progress, double interval) const;
  void advise(const std::string& reason);

  const controller::RunContext& run_;
  JobProgress& job_;
  Notes& notes_ = job_.history.notes;
  Attempt attempt_;
  int processes_ = 0;
  Cost cost_;
  double free_bytes_ = 0;
  int failures_ = 0;  ///< failed snapshots since the last complete one
  int failed_starts_ = 0;
  int rejections_ = 0;  ///< snapshots rejected since the last resume from a snapshot
  std::string why_given_up_;
  bool has_announced_ = false;
  std::set<std::string> explained_;
  bool has_advised_ = false;
  std::vector<std::string> obsolete_;
};

}  // namespace teson::torchrun
