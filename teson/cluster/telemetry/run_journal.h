#pragma once

#include <cstdint>
#include <limits>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/cluster/telemetry/event_file.h"
#include "teson/console/live_line.h"
#include "teson/console/retry_notice.h"
#include "teson/job/config.h"
#include "teson/job/failure_ledger.h"
#include "teson/job/inject.h"
#include "teson/job/records.h"
#include "teson/job/reports.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"
#include "teson/plan/flops.h"
#include "teson/reliability/policy.h"

namespace teson::cluster {

/// What happens in a run, written down: metrics, events and ledger in the run's folder, progress
/// for people, and at the end the summary. One thread, the controller's. That records cannot be
/// written is said once and does not stop the run; they are kept until they can.
class RunJournal {
 public:
  /// The paths outlive it.
  static Result<std::unique_ptr<RunJournal>> open(const job::RunPaths& paths,
                                                  const job::Config& config,
                                                  const job::FaultPlan& faults);

  /// "new", "resumed" (from a checkpoint) or "repeated" (from nothing, in the folder of before).
  void started(const std::string& how);
  /// The session's workers are about to load the checkpoint of this step.
  void begins_after(std::int64_t step) { failures_.committed(step, /*epoch=*/0, began_); }
  /// The workers have built a model of so many parameters; people hear it once.
  void model_built(std::int64_t parameters, std::string_view device = {});
  /// The history goes on from this checkpoint.
  void resumed(std::int64_t step, const std::string& checkpoint);
  /// A replica's process was started; the first one is no replacement.
  void spawned(int replica, Instant at);
  /// A fault was put into a replica on purpose. Planned ones are found by themselves.
  void injected(int replica, const std::string& what, Instant at);
  void died(int replica, const std::string& cause, Instant at);
  /// The lighthouse has lost its connection: most often the first sign of a death, whose cause is
  /// about to be known. It counts from now on; people are told when `died` follows, or soon.
  void lost(int replica, Instant at);
  /// Tells the cause of the replica's newest failure, which is only known now.
  void cause_known(int replica, const std::string& cause) { failures_.cause_known(replica, cause); }
  const job::FailureLedger& failures() const { return failures_; }
  void fenced(std::uint64_t epoch, Instant at);
  void epoch_started(std::uint64_t epoch, const std::vector<int>& members, std::int64_t base_step,
                     Instant at);
  /// One rank's report of a committed step; every rank sends one, the first of a step counts. In a
  /// higher incarnation the history goes back to the step before the reported one.
  void committed(const job::StepReport& report);
  /// The validation loss after a step; of one that was measured before it is passed over.
  void evaluated(std::int64_t step, double loss);
  void checkpoint(const job::CheckpointReport& report);
  /// The last checkpoint of the session is being written, and nothing else goes on: people are told
  /// how long it takes.
  void saving(std::int64_t step);
  /// The step of that checkpoint, until it is written.
  std::optional<std::int64_t> saving_step() const { return saving_; }
  /// The next checkpoint of a later step than the newest was asked for: its place is told.
  void checkpoint_wanted() { wanted_after_ = step_; }
  /// These replicas train on this machine when the session's first step is committed.
  void placed(const std::string& host, const std::set<int>& replicas);
  /// A machine seems to be sick, or a replica on it hangs.
  void evidence(const std::string& host, std::optional<int> replica, const std::string& reason);
  /// `outcome`: "clean", or what was found.
  void audited(const job::AuditReport& report, const std::string& outcome);
  /// The others wait for a replica, which is on this machine.
  void slow(const job::SlowReport& report, const std::string& host);
  /// What shall be done about a replica group on this machine, or what was done: it begins there.
  void decided(int replica, const std::string& host, const reliability::Decision& decision);
  void acted(int replica, const std::string& host, reliability::Action action);
  /// The job is to have so many replicas from now on.
  void resized(int replicas);
  void drained(const std::string& host, bool is_drained);
  /// A replica that replaces no failed one was started, or has got the state.
  void added(int replica, const std::string& host);
  void joined(int replica);
  /// It has left as it was asked to, after committing this step.
  void left(int replica, const std::string& host, std::int64_t step);
  /// Nothing is started in the place of this replica.
  void vacated(int replica);
  void warning(std::string_view text);
  /// Shows lines to people, without an event.
  void show(std::string_view lines);
  /// The lighthouse has refused a process of this run; as an event, since the run says why it ends.
  void refused(std::string_view text);
  /// The newest step that an earlier session committed; 0: none.
  std::int64_t committed_before() const { return newest_before_; }
  /// Whether the newest committed step of this session left the weights as they were.
  bool last_step_skipped() const { return last_step_skipped_; }
  /// Draws the live line again, and tells of losses whose cause has not come.
  void tick();
  /// When tick is due, if something waits for it.
  std::optional<Instant> next_tick() const;

  /// Sums the run up, writes summary.json and the events still owed.
  Result<void> finish(const job::RunEnd& end, job::Summary& summary);

 private:
  RunJournal(const job::RunPaths& paths, const job::Config& config, const job::FaultPlan& faults);
  void write(const job::EventRecord& record);
  void write_evidence(const std::string& host, std::optional<int> replica,
                      const std::string& reason);
  /// At an instant that may have passed; by default now.
  job::EventRecord event(job::EventKind kind, std::optional<Instant> at = std::nullopt) const;
  /// Of planned faults up to this step.
  void note_injections(std::int64_t step_max = std::numeric_limits<std::int64_t>::max());
  void note_injection(int replica, const std::string& what, Instant at);
  bool count_failure(int replica, const std::string& cause, Instant at);
  void announce(int replica);
  void came_back(int replica, std::int64_t step, Instant at);
  job::StepRecord with_all_attempts(const job::StepReport& report) const;
  void note_outcome(const Result<void>& written);
  void note_memory(int replica, const std::vector<std::int64_t>& peaks);
  void sum_up(const job::RunEnd& end, job::Summary& summary) const;
  void sum_up_events(job::Summary& summary) const;
  std::int64_t missing_lines() const;
  double tokens_left() const;
  void tell_expected_time(Instant at);
  void show_in_tensorboard(std::int64_t step, const std::vector<Scalar>& scalars);
  console::Progress progress() const;
  /// What the summary takes from the records on disk.
  Result<void> count_records(job::Summary& summary);
  void write_last_events(const job::Summary& summary);

  const job::RunPaths& paths_;
  const job::Config& config_;
  const job::FaultPlan& faults_;
  std::optional<job::RecordWriter> metrics_, events_, ledger_lines_;
  std::optional<EventFile> event_file_;
  bool event_file_tried_ = false;
  job::FailureLedger failures_;
  console::LiveLine live_;
  plan::Utilization utilization_;
  Instant began_{};
  std::int64_t step_ = 0;  ///< the newest committed one
  std::uint64_t incarnation_ = 0;
  std::optional<std::int64_t> first_step_;  ///< of this session
  std::int64_t steps_lost_ = 0;
  std::int64_t tokens_ = 0;
  std::int64_t tokens_here_ = 0;  ///< trained on in this session
  Instant first_commit_{};
  std::int64_t evaluated_ = 0;  ///< the step of the newest evaluation
  double rate_ = 0;             ///< tokens a second, smoothed
  std::optional<Instant> last_commit_;
  /// When and in which epoch the first attempt at the current step began.
  struct StepStart {
    Instant at{};
    std::uint64_t epoch = 0;
  };
  std::optional<StepStart> step_start_;
  std::optional<double> loss_;
  bool last_step_skipped_ = false;
  bool model_told_ = false;
  bool time_told_ = false;
  std::int64_t newest_before_ = 0;  ///< step that an earlier session of the run had committed
  int replicas_ = config_.cluster.replicas;  ///< that the job should have
  std::set<int> spawned_once_;
  std::set<int> alive_;
  std::set<int> coming_back_;
  /// Replicas whose failure people have not been told of, with the instant by which they are.
  std::map<int, Instant> unannounced_;
  std::optional<std::int64_t> wanted_after_;
  std::optional<std::int64_t> saving_;
  Instant saving_since_{};
  console::RetryNotice saving_notice_;
  /// By replica and shard, bytes.
  std::map<std::pair<int, int>, std::int64_t> memory_peaks_;
  std::string checkpoint_trouble_;  ///< that the last checkpoint reported
  std::set<std::string> injections_noted_;
  bool write_failed_ = false;
};

}  // namespace teson::cluster
