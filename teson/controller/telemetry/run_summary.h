#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/job/record_totals.h"
#include "teson/job/reports.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"

namespace teson::controller {

/// Counts a session's steps, tokens and memory as it goes, and at its end reads the rest of the
/// summary from the records on disk. The configuration outlives it. One thread.
class RunSummary {
 public:
  /// `totals` are up to date with the earlier sessions.
  RunSummary(const job::Config& config, job::RecordTotals totals);

  /// Reads the newest records, so that neither the end of this session nor the start of the next is
  /// left with much to read.
  void catch_up() { (void)totals_.update(); }
  /// The earlier sessions' records have been replaced.
  void reread();
  /// A step that extends the history; or, if it `goes_back`, the first one of a new history.
  void committed(const job::StepRecord& step, Instant at, bool goes_back);
  /// How many steps a script expects to take; 0: it does not know.
  void planned(std::int64_t steps);
  void resized(int replicas) { summary_.replicas = replicas; }
  void restarted() { ++summary_.restarts; }
  void note_memory(int replica, const std::vector<std::int64_t>& peaks);
  void ended(const job::RunEnd& end, const std::vector<job::FailureRow>& failures);
  /// Completes figures(), as far as it can if the records are unreadable. Returns a warning, which
  /// is empty unless the ledger misses samples.
  Result<std::string> read_records(const job::RunPaths& paths);

  /// Until the end, only steps, tokens, throughput and replicas are up to date.
  const job::Summary& figures() const { return summary_; }
  std::int64_t committed_before() const { return committed_before_; }
  Instant began() const { return began_; }
  bool has_steps() const { return first_commit_.has_value(); }
  /// From the session's first commit to its newest, without the waiting for calls.
  double seconds_trained() const {
    return to_seconds(last_commit_ - *first_commit_) - waiting_seconds_;
  }
  /// From the session's newest commit to `at`.
  double stall_ms(Instant at) const {
    return has_steps() ? to_ms(at - std::min(at, last_commit_)) : 0;
  }
  double recent_step_seconds() const { return recent_step_seconds_; }
  double recent_tokens_per_s() const { return recent_tokens_per_s_; }

 private:
  void read_events(const job::RunPaths& paths);
  Result<std::string> take_ledger(const job::LedgerCheck& check);

  const job::Config& config_;
  job::RecordTotals totals_;
  std::int64_t committed_before_;
  job::Summary summary_;
  Instant began_ = now();
  std::optional<Instant> first_commit_;
  Instant last_commit_{};
  std::int64_t tokens_timed_ = 0;  ///< between these two
  double waiting_seconds_ = 0;
  double recent_tokens_per_s_ = 0, recent_step_seconds_ = 0;
  std::map<std::pair<int, int>, std::int64_t> memory_peaks_;  ///< by replica and shard, bytes
};

}  // namespace teson::controller
