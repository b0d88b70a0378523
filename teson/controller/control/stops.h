#pragma once

#include <optional>
#include <string>

#include "teson/controller/control/groups.h"
#include "teson/controller/control/stop_budget.h"

namespace teson::controller {

/// How a session ends, also early: by a signal, at a time limit, or because it cannot go on.
class Stops {
 public:
  Stops(const RunContext& run, Groups& groups) : run_(run), groups_(groups) {}

  /// The first outcome counts. A stop after give_up becomes that failure.
  void end(job::RunEnd end);
  /// A worker has reported the outcome. A script reports a stop once it has saved, and again once
  /// it has rehearsed the next step for a witness, which may take the rest of the grace period.
  void on_finished(job::RunEnd end);
  bool waits_for_witness() const { return now() < witness_deadline_; }
  void forgo_witness() { witness_deadline_ = {}; }
  /// Also kills all workers.
  void end_at_once(job::RunEnd end);
  /// The others save what they have at the next step boundary, if they come to one in the grace
  /// time; then the run has failed.
  void give_up(std::string reason, bool users_mistake = false);
  /// Ends the session in order to go on in another allocation.
  void requeue(const std::string& reason, bool with_checkpoint);
  void end_after(Instant at) { time_limit_ = at; }
  /// Ends a session that is stopping, if no worker is left to come to a step boundary.
  void end_if_nobody_lives();
  /// A replica that fails during a stop is not restarted. If fewer than `replicas_required` are
  /// left, no step boundary can come, so a stop without a deadline gets the grace period.
  void limit_wait_for_quorum(int replicas_required);

  /// SIGINT, or one that a scheduler sends before it kills.
  void on_signal(int signal);
  void on_allocation_cancelled();
  /// Asks the scheduler, if there is one.
  void look_up_allocation_end();
  void on_checkpoint_written(std::int64_t step);
  StopBudget& budget() { return budget_; }
  /// Begins a stop if the limit of --time or of the allocation is near.
  void look_at_limits();
  /// Ends a stop whose grace period is over.
  void enforce_grace(Instant now);
  Instant deadline() const;
  /// At the end: fails a job that would repeat the same steps after every requeue. `saved_before`:
  /// the step of the checkpoint that the session went on from.
  void refuse_futile_requeue(std::int64_t saved_before);

  /// Whether the workers were asked to stop at a step boundary.
  bool is_stopping() const { return is_stopping_; }
  bool is_failing() const { return failure_.has_value(); }
  bool has_ended() const { return end_.has_value(); }
  const job::RunEnd& outcome() const { return *end_; }
  bool time_is_over() const { return time_is_over_; }
  bool wants_requeue() const { return stops_for_allocation_end_ || !requeue_reason_.empty(); }

 private:
  void stop_at_boundary();
  /// The same, within the grace period.
  void stop_in_time(const std::string& why);
  /// Begins the grace period.
  Instant grace_end();
  void look_at_time_limit();
  void warn_of_short_notice();

  const RunContext& run_;
  Groups& groups_;
  StopBudget budget_{run_.config,
                     run_.scheduler != nullptr ? run_.scheduler->notice() : Duration()};
  bool is_stopping_ = false;
  Duration grace_{};                          ///< of the stop that is under way
  std::optional<Instant> kill_deadline_;      ///< of a stop whose seconds somebody counts
  std::optional<Instant> boundary_deadline_;  ///< for those that are left to come to a boundary
  Instant witness_deadline_{};
  std::optional<Instant> time_limit_;
  bool time_is_over_ = false;
  std::optional<Instant> allocation_end_;  ///< by the scheduler's time limit
  bool stops_for_allocation_end_ = false;
  bool has_warned_of_notice_ = false;
  bool script_has_saved_ = false;  ///< a checkpoint of its own, under `teson torchrun`
  std::string requeue_reason_;
  std::optional<job::RunEnd> failure_;  ///< the run is being stopped for it
  std::optional<job::RunEnd> end_;
};

}  // namespace teson::controller
