#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string_view>

#include "teson/base/clock.h"
#include "teson/console/live_line.h"
#include "teson/console/retry_notice.h"
#include "teson/controller/telemetry/run_summary.h"
#include "teson/job/records.h"
#include "teson/plan/flops.h"
#include "teson/reliability/policy.h"

namespace teson::controller {

/// Empty unless the kind alone decides how the event is shown.
std::string message_of(const job::EventRecord& event);

/// "replica 2", or "the job" for a plain torchrun job, which has attempts and ranks instead.
std::string name_of_replica(const job::Config& config, int replica);

/// Whether this session is one of those of `teson launch --check`, whose figures interest nobody.
bool is_checking();

/// Shows a run on standard error: a line for each event that users need to know of, and the
/// progress line. The arguments outlive it. One thread.
class RunConsole {
 public:
  RunConsole(const job::Config& config, const RunSummary& summary);

  void show(const job::EventRecord& event);
  /// After the summary has counted it.
  void show(const job::StepRecord& step);
  /// Once only, although a new leader repeats its latest lines.
  void show(const job::PrintedLine& line);
  /// Text such as a traceback, whose last line the next failure does not repeat.
  void show_lines(std::string_view lines);
  /// Says how training goes on after a failure.
  void show_recovery(reliability::Action action);
  void pass_on(std::string_view text, int fd);
  void message(std::string_view text);
  void draw_progress(const plan::Utilization& utilization, int replicas_alive, int failures,
                     const std::set<int>& coming_back);
  void finish() { live_.finish(); }

  /// The next checkpoint of a later step than the newest was asked for: its path will be shown.
  void checkpoint_wanted() { wanted_after_ = summary_.figures().steps; }
  /// The step of the last checkpoint while it is being written; `tick` says for how long.
  void set_saving(std::optional<std::int64_t> step);
  std::optional<std::int64_t> saving() const { return saving_; }
  void tick();

 private:
  void show_failure(job::EventRecord event);
  double tokens_left() const;
  bool counts_samples() const { return config_.batch.sequence_length == 1; }

  const job::Config& config_;
  const RunSummary& summary_;
  console::LiveLine live_;
  const bool shares_stdout_;        ///< standard output and error are one file
  std::int64_t attempts_step_ = 0;  ///< the newest since the last failure; 0: none
  std::optional<double> loss_;
  std::optional<job::PrintedLine::Place> printed_;
  std::set<std::string> tracebacks_;          ///< without their last lines
  std::string exception_above_;               ///< the last line of the newest traceback
  bool is_within_line_ = false;               ///< as after a script's progress bar
  std::map<int, std::string> last_failures_;  ///< by replica
  std::string long_cause_;  ///< of the newest failure, if it is too long to repeat
  bool time_told_ = false;
  std::optional<std::int64_t> wanted_after_, saving_;
  Instant saving_since_{};
  console::RetryNotice saving_notice_;
};

}  // namespace teson::controller
