#pragma once

#include <cstdint>
#include <limits>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/controller/telemetry/run_console.h"
#include "teson/controller/telemetry/run_monitor.h"
#include "teson/controller/telemetry/run_records.h"
#include "teson/controller/telemetry/run_summary.h"
#include "teson/job/config.h"
#include "teson/job/event_fields.h"
#include "teson/job/failure_ledger.h"
#include "teson/job/inject.h"
#include "teson/job/records.h"
#include "teson/job/reports.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"
#include "teson/plan/flops.h"
#include "teson/reliability/policy.h"

namespace teson::controller {

/// Turns what the controller observes into records: one for each step, and one for each failure,
/// however many report it. RunRecords writes them, RunConsole shows them, and RunSummary sums them
/// up. One thread, the controller's.
class RunJournal {
 public:
  /// The paths outlive it.
  static Result<std::unique_ptr<RunJournal>> open(const job::RunPaths& paths,
                                                  const job::Config& config,
                                                  const job::FaultPlan& faults);

  /// It hears of all records from now on, and outlives the journal.
  void attach(RunMonitor& monitor) { monitor_ = &monitor; }
  /// The thread that writes the records. The controller's other files go through it too.
  StorageThread& storage() const { return records_.storage(); }

  /// "new", "resumed" (from a checkpoint) or "repeated" (from nothing, in the folder of before).
  /// `successor`: this host, if it takes over from a lost controller.
  void started(const std::string& how, const std::string& successor = "");
  /// Before the session's first step: it turns out to belong to another run. The folder's records
  /// move to `aside`, and those in `back`, if any, take their place.
  Result<void> switch_run(const std::filesystem::path& aside,
                          const std::filesystem::path& back = {});
  /// The session's workers are about to load the checkpoint of this step.
  void begins_after(std::int64_t step) { failures_.committed(step, /*epoch=*/0, now()); }
  /// The workers have built a model of so many parameters; people hear it once.
  void model_built(std::int64_t parameters, std::string_view device = {});
  /// The history goes on from this checkpoint.
  void resumed(std::int64_t step, const std::string& checkpoint,
               const job::RestartPhases& phases = {});
  /// Whether the controller itself has ended the replica that restarts now.
  void set_restart_planned(bool is_planned) { is_restart_planned_ = is_planned; }
  bool is_restart_planned() const { return is_restart_planned_; }
  /// The last step, as far as a script knows it; otherwise 0.
  std::int64_t steps_planned() const { return summary_.figures().steps_planned; }
  /// A replica's process was started; the first one is no replacement.
  void spawned(int replica, Instant at);
  /// A fault was put into a replica on purpose. Planned ones are found by themselves.
  void injected(int replica, const std::string& what, Instant at);
  /// `kind` is needed if `cause` does not begin with how the process has ended.
  void died(int replica, const std::string& cause, Instant at,
            std::optional<job::FailureKind> kind = {}, std::optional<int> rank = {});
  /// The lighthouse has lost its connection: most often the first sign of a death, whose cause is
  /// about to be known. It counts from now on; people are told when `died` follows, or soon.
  void lost(int replica, Instant at);
  /// Tells the cause of the replica's newest failure, which is only known now.
  void cause_known(int replica, const std::string& cause) { failures_.cause_known(replica, cause); }
  void fenced(std::uint64_t epoch, Instant at) { failures_.fenced(epoch, at); }
  void epoch_started(std::uint64_t epoch, const std::vector<int>& members, std::int64_t base_step,
                     Instant at);
  /// One rank's report of a committed step; every rank sends one, the first of a step counts. In a
  /// higher incarnation the history goes back to the step before the reported one.
  void committed(const job::StepReport& report);
  /// A replicated actor's time between calls is recorded before the next event, and every minute.
  void served(const job::ServiceReport& report);
  /// The validation loss after a step; of one that was measured before it is passed over.
  /// `entries` has the loss of each entry of data.validation, if there are several.
  void evaluated(std::int64_t step, double loss, std::span<const double> entries = {});
  void checkpoint(const job::CheckpointReport& report);
  /// The last checkpoint of the session is being written, and nothing else goes on: people are told
  /// how long it takes.
  void saving(std::int64_t step) { console_.set_saving(step); }
  /// The step of that checkpoint, until it is written.
  std::optional<std::int64_t> saving_step() const { return console_.saving(); }
  /// The next checkpoint of a later step than the newest was asked for: its place is told.
  void checkpoint_wanted() { console_.checkpoint_wanted(); }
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
  void readmitted(const std::string& host);
  /// A replica that replaces no failed one was started, or has got the state.
  void added(int replica, const std::string& host);
  void joined(int replica);
  /// It has left as it was asked to, after committing this step.
  void left(int replica, const std::string& host, std::int64_t step);
  /// Nothing is started in the place of this replica.
  void vacated(int replica);
  void printed(const job::PrintedLine& line) { console_.show(line); }
  /// Output of a script's own ranks, which may end within a line.
  void pass_on(std::string_view text, int fd) { console_.pass_on(text, fd); }
  /// The topic says why the run need not fail.
  void warning(job::Topic topic, std::string_view text) { warning_about("", topic, text); }
  template <typename... Args>
    requires(sizeof...(Args) > 0)
  void warning(job::Topic topic, fmt::format_string<Args...> format, Args&&... args) {
    warning(topic, fmt::format(format, std::forward<Args>(args)...));
  }
  void warning_about(const std::string& host, job::Topic topic, std::string_view text);
  /// Shows lines to people, without an event.
  void show(std::string_view lines);
  /// The lighthouse has refused a process of this run; as an event, since the run says why it ends.
  void refused(std::string_view text);
  /// The newest step that an earlier session committed; 0: none.
  std::int64_t committed_before() const { return summary_.committed_before(); }
  /// Whether the newest committed step of this session left the weights as they were.
  bool last_step_skipped() const { return last_step_skipped_; }
  /// False once a worker has run an operator without a deterministic kernel.
  bool has_repeatable_bits() const { return has_repeatable_bits_; }
  /// Draws the live line again, and tells of losses whose cause has not come.
  void tick();
  /// When tick is due, if something waits for it.
  std::optional<Instant> next_tick() const;

  /// Sums the run up, writes summary.json and the events still owed.
  Result<void> finish(const job::RunEnd& end, job::Summary& summary);

 private:
  RunJournal(const job::RunPaths& paths, const job::Config& config, const job::FaultPlan& faults,
             RunRecords::Files files, job::RecordTotals totals);
  /// At an instant that may have passed; by default now.
  void write(job::EventRecord event, std::optional<Instant> at = std::nullopt);
  void write_waiting();
  /// Of planned faults up to this step.
  void note_injections(std::int64_t step_max = std::numeric_limits<std::int64_t>::max());
  bool count_failure(int replica, const std::string& cause, Instant at);
  void announce(int replica, std::optional<job::FailureKind> kind = {},
                std::optional<int> rank = {});
  job::StepRecord with_derived_metrics(const job::StepReport& report) const;
  void draw_progress();

  const job::RunPaths& paths_;
  const job::Config& config_;
  const job::FaultPlan& faults_;
  RunSummary summary_;
  RunConsole console_;
  RunRecords records_;
  RunMonitor* monitor_ = nullptr;

  plan::Utilization utilization_;
  bool model_told_ = false;
  bool has_repeatable_bits_ = true;
  std::optional<std::string> execution_class_;  ///< emptied when the first step records it
  std::uint64_t incarnation_ = 0;
  std::int64_t evaluated_ = 0;  ///< the step of the newest evaluation
  /// When and in which epoch the first attempt at the current step began.
  struct StepStart {
    Instant at{};
    std::uint64_t epoch = 0;
    double waiting_seconds = 0;  ///< for calls, since then
  };
  std::optional<StepStart> step_start_;
  /// The time of a replicated actor's newest report, and its waiting that has no event yet.
  struct Waiting {
    Instant until{};
    double seconds = 0;
  };
  std::optional<Waiting> waiting_;
  Instant waiting_due_{};
  bool last_step_skipped_ = false, has_diverged_ = false;
  std::string checkpoint_trouble_;  ///< that the last checkpoint reported

  job::FailureLedger failures_;
  bool is_restart_planned_ = false;
  std::set<int> spawned_once_, alive_, coming_back_;
  /// Replicas whose failure people have not been told of, with the instant by which they are.
  std::map<int, Instant> unannounced_;
  std::set<std::string> injections_noted_;
};

}  // namespace teson::controller
