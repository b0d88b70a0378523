#pragma once

#include <chrono>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "teson/actor/proc_mesh.h"
#include "teson/actor/restart_budget.h"
#include "teson/actor/system.h"
#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/cluster/choose_buckets.h"
#include "teson/cluster/control/audit_budget.h"
#include "teson/cluster/control/audit_verdict.h"
#include "teson/cluster/control/bad_hosts.h"
#include "teson/cluster/control/checkpoint_timer.h"
#include "teson/cluster/control/evaluation.h"
#include "teson/cluster/control/first_start.h"
#include "teson/cluster/control/group_restarts.h"
#include "teson/cluster/control/node_shortage.h"
#include "teson/cluster/control/replica_lifecycle.h"
#include "teson/cluster/control/scaling.h"
#include "teson/cluster/control/size_endpoint.h"
#include "teson/cluster/control/step_order.h"
#include "teson/cluster/control/stop_budget.h"
#include "teson/cluster/event_queue.h"
#include "teson/cluster/hosts/hosts.h"
#include "teson/cluster/launchers/scheduler.h"
#include "teson/cluster/telemetry/profile_collector.h"
#include "teson/cluster/telemetry/run_journal.h"
#include "teson/console/retry_notice.h"
#include "teson/job/config.h"
#include "teson/job/control.h"
#include "teson/job/inject.h"
#include "teson/job/run_folder.h"
#include "teson/quorum/death_reporter.h"
#include "teson/reliability/policy.h"

namespace teson::cluster {

/// Owns the processes of one run: a lighthouse on this host (unless an address is given) and the
/// workers of each replica, here or on the hosts that are wanted. Starts them,
/// replaces those that die, tells the lighthouse who is dead, puts in random faults, and brings all
/// to an end. It is never on the path of a step. One thread runs it; other threads post to its
/// queue.
class Controller {
 public:
  /// All outlive it. `committed_before` is the newest step of earlier sessions. `scheduler` is null
  /// outside SLURM and Kubernetes.
  Controller(const job::Config& config, job::RunFolder& folder,
             const std::filesystem::path& prepared, const job::FaultPlan& faults,
             const HostsWanted& hosts, RunJournal& journal, EventQueue& queue,
             std::int64_t committed_before, Scheduler* scheduler = nullptr);
  ~Controller();

  /// Runs the job to its end. Whatever happens, no process is left when the destructor returns.
  job::RunEnd run();

  /// What starts processes on this machine; none: the operating system. Before run().
  void start_by(std::shared_ptr<actor::detail::Launcher> launcher) {
    launcher_ = std::move(launcher);
  }

  /// The run ends at the first step boundary after this instant, with a checkpoint. Before run().
  void end_after(Instant at) { time_limit_ = at; }
  /// Whether it was ended for that.
  bool time_is_over() const { return time_is_over_; }
  /// Whether it was stopped in order to go on in another allocation.
  bool wants_requeue() const { return stops_for_allocation_end_ || !stop_reason_.empty(); }

  /// Has the workers record these steps. Before run().
  void profile(job::StepRange steps) { profile_.emplace(config_, folder_.paths(), steps); }

  /// From the queue: one of job::run_signals has come.
  void on_signal(int signal);

  /// Without one, any size is taken to fit. Before run().
  void check_sizes_with(SizeCheck check) { size_check_ = std::move(check); }
  /// Without one, workers take the job's sizes or the defaults. Before run().
  void choose_buckets_with(ChooseBuckets choose) { choose_buckets_ = std::move(choose); }
  /// From the queue: begins what `teson scale` or `teson drain` asks for, without that check.
  Result<JobSize> resize(const SizeRequest& request);

 private:
  /// What is out of reach ends by itself after five heartbeats of a host's agent, and a while.
  static constexpr Duration orphans_end = 6 * actor::default_heartbeat;

  class Observer;
  /// A replica group: one process or several, which live and die together.
  struct Group {
    ReplicaLifecycle life;
    std::uint64_t instance = 0;
    std::map<std::int32_t, job::ListeningReport> listening;  ///< by shard
    std::string_view stays_for;  ///< on a sick machine, as people were told
    Instant stays_until{};       ///< there, since it could not be started elsewhere
    bool leaves_after_checkpoint = false;
    bool injected = false;                       ///< a random fault has hit it
    bool is_slow = false;                        ///< people were told
    bool is_added = false;                       ///< by Scaling, and it has not entered yet
    std::vector<std::uint64_t> leaves_state_to;  ///< as it was last told, if it is to leave
    bool has_left = false;
    bool is_leaving() const { return !leaves_state_to.empty(); }
  };

  /// A group whose processes are being started again.
  struct Starting {
    Thread thread;
    std::vector<actor::ProcExit> exits;  ///< of those meanwhile
  };

  /// The earlier life of a group that moves: it trains on while the new one gets ready.
  struct Left {
    std::uint64_t instance = 0;
    std::uint64_t incarnation = 0;  ///< of its processes
    int ended = 0;                  ///< so many of them
    bool may_end = false;           ///< the new one only waits for its place
    bool is_killed = false;         ///< for that
  };

  /// A group's life that nobody has seen end.
  struct Orphan {
    std::uint64_t instance = 0;
    std::string cause;
    Instant ended{};  ///< then it surely has
  };

  Group new_group() const;
  /// Passes an event to a replica's life cycle, and carries out the commands.
  void tell(std::size_t replica, const ReplicaLifecycle::Event& event);
  void measure_last_weights();
  void finish_profile();
  void on_committed(const job::StepReport& report);
  void record(const std::vector<job::StepReport>& reports);
  void record_last_steps();
  void on_checkpoint(const job::CheckpointReport& report);
  Result<void> start();
  void serve_admin();
  Result<void> start_lighthouse();
  Result<void> start_death_reporter();
  Result<void> start_workers();
  void give_order(int replica);
  void on_lighthouse_exit(const actor::ProcExit& exit);
  void on_worker_exit(const actor::ProcExit& exit);
  void on_group_end(std::size_t replica);
  GroupEnd describe_end(std::size_t replica);
  /// Whether a planned fault has hit the replica since this was last asked.
  bool take_planned_fault(std::size_t replica);
  void report_end(std::uint64_t instance, const std::string& cause, const actor::ProcExit& exit);
  /// Sends a signal to all processes of a replica. Whether any was there to get it.
  bool signal_group(std::size_t replica, int signal);
  std::int64_t furthest_step() const;
  /// All workers of a replica, model-parallel ones included.
  std::size_t shards() const {
    return static_cast<std::size_t>(config_.cluster.workers_per_replica());
  }
  void on_actor_failure(const actor::ActorFailure& failure);
  void on_quorum_event(const quorum::Event& event);
  void on_record(const quorum::RecordNews& news);
  void report_orphans();
  void on_host_lost(const std::string& why);
  void on_starting(const job::StartReport& report);
  void on_listening(const job::ListeningReport& report);
  void on_entered(const job::EnteredReport& report);
  void on_states_differ(const job::StateReport& report);
  void on_audit(const job::AuditReport& report);
  std::vector<AuditEvidence> audit_evidence(const job::AuditReport& report) const;
  void blame_hosts(const AuditVerdict& verdict, const std::string& reason);
  void look_for_tie_breaker();
  void fail_for_too_many_audits();
  void warn_of_unaudited_end();
  void fail_for_audits(const std::string& reason);
  /// No worker starts until finish_rollback has set the checkpoints after this step aside.
  void begin_rollback(std::int64_t clean_step);
  /// One that an earlier session left unfinished.
  void recall_rollback();
  /// Only while no worker lives.
  Result<void> finish_rollback();
  void on_slow(const job::SlowReport& report);
  void on_lighthouse_unreachable(const Error& error);
  void on_lighthouse_reached();
  void on_lighthouse_refused(const Error& error);
  Result<void> restore_sockets();
  bool is_training(const Group& group) const;
  /// Whether any group has the state, besides this one.
  bool any_trains(std::optional<std::size_t> besides = std::nullopt) const;
  reliability::Others others_that_train(std::optional<std::size_t> besides = std::nullopt) const;
  void remember_sick_hosts();
  void on_sick_host(const std::string& host, const std::string& reason, bool is_order);
  void on_rejected_host(const std::string& host, const std::string& reason);
  void remember_bad_host(const std::string& host, const std::string& reason);
  bool has_spare(std::size_t replica, const std::string& besides);
  Blame blame() const;
  /// Restarts stranded replicas once there are hosts for them, or else asks for hosts.
  void look_for_hosts();
  /// While the job has started nowhere: tries the spares, or else fails.
  void judge_first_start();
  void blame_abandoned_hosts();
  std::set<std::string> hosts_in_use() const;
  /// Whether it cannot start, or is only being tried again on a host where it could not.
  bool cannot_start(std::size_t replica) const;
  NodeShortage describe_shortage(const HostCensus& census);
  void remedy_shortage(const HostCensus& census);
  void give_up_for(const NodeShortage& shortage, const HostCensus& census);
  /// At the end: clears the hosts that were blamed for a user's mistake, and excludes the others.
  void settle_bad_hosts();
  void leave_sick_hosts();
  std::string sick_host_of(std::size_t replica) const;
  void on_move_failed(std::size_t replica, const Error& error);
  void hand_over();
  void on_left_exit(std::size_t replica, const actor::ProcExit& exit);
  /// Whether the event was about a group that moves.
  bool on_event_of_left(const quorum::Event& event);
  void restart_due_groups();
  void tick_groups();
  void kill_all_groups();
  void inject_due_faults();
  void look_at_time_limit();
  void look_at_allocation_end();
  void warn_of_short_notice();
  /// Ends the session at the next step boundary, within the grace period.
  void stop_in_time(const std::string& why);
  /// At the end: fails a job that would repeat the same steps after every requeue.
  void refuse_futile_requeue();
  void first_commit();
  void warn_of_idle_cores();
  /// The others save what they have at the next step boundary, if they come to one in the grace
  /// time; then the run has failed.
  void give_up(std::string reason, bool users_mistake = false);
  void ask_groups_to_stop();
  void end_if_nobody_lives();
  /// Begins the grace period.
  Instant grace_end();
  bool grace_is_over(Instant now) const;
  void end(job::RunEnd end);
  Instant next_deadline() const;
  /// Starts the processes of a group in the place of those that have ended, on a thread: a machine
  /// that does not answer holds up nothing else.
  void start_again(std::size_t replica, reliability::Action action);
  void on_started_again(std::size_t replica, reliability::Action action, Instant spawned,
                        const Result<void>& started);
  void begin_life(std::size_t replica, reliability::Action action, Instant spawned);
  void on_not_started(std::size_t replica, const Error& error);

  // Changes of size, which Scaling decides (controller_scaling.cpp).
  void restore_size();
  /// How many hosts the first workers wait for.
  int first_nodes();
  int replicas_in_use() const;
  int nodes_needed() const;
  bool is_unhealthy(const std::string& host) const;
  Scaling::Fleet fleet() const;
  std::vector<Scaling::Slot> slots() const;
  Result<Scaling> scaling_after(const SizeRequest& request) const;
  Result<SizeChange> preview(const SizeRequest& request) const;
  void steer_size();
  void ask_for_pods();
  void vacate(std::size_t replica);
  void on_left(std::size_t replica, std::uint64_t instance, std::int64_t step);
  /// Whether the job goes on without an added replica that cannot start.
  bool forgo_added(std::size_t replica, const std::string& why);
  /// Of the hosts whose replicas still wait for successors; false if there are none.
  bool cancel_drains(const std::string& why);
  void mark_drained(const std::string& host, bool is_drained);

  const job::Config& config_;
  job::RunFolder& folder_;
  const std::filesystem::path prepared_;
  const job::FaultPlan& faults_;
  const HostsWanted& hosts_wanted_;
  RunJournal& journal_;
  EventQueue& queue_;
  Scheduler* const scheduler_;
  const std::int64_t committed_before_;
  std::int64_t saved_before_;  ///< the step of the newest checkpoint at the start, or a rollback

  std::shared_ptr<actor::detail::Launcher> launcher_;
  const Instant began_ = now();
  std::vector<Orphan> orphans_;
  std::string lighthouse_address_;
  console::RetryNotice lighthouse_notice_;
  console::RetryNotice hosts_notice_;
  std::deque<Group> groups_;  ///< by replica, vacant ones too
  Scaling scaling_{config_, hosts_wanted_.count, hosts_wanted_.gpus_per_node};
  SizeCheck size_check_;
  ChooseBuckets choose_buckets_;
  plan::BucketSizes buckets_;                  ///< of all workers of this session
  std::optional<Instant> enough_hosts_since_;  ///< see HostsWanted::count_min
  Instant ask_for_growth_{};                   ///< next
  std::map<std::size_t, Starting> starting_;   ///< by replica
  std::map<std::size_t, Left> left_;           ///< by replica
  std::map<std::string, bool> sick_;           ///< machines, and whether an order says so
  Instant look_at_sick_{};                     ///< next, for groups to move
  BadHosts bad_hosts_;
  FirstStart first_start_{config_.cluster.replicas, hosts_wanted_.count};
  std::set<std::string> miscomputing_;        ///< hosts that audits have found faulty
  std::set<std::string> cordoned_by_audits_;  ///< all of them, unless no other host was left
  std::optional<std::int64_t> audited_step_;  ///< of the last clean audit of this session
  AuditBudget audit_budget_;
  std::string audit_finding_;  ///< of the last failed audit
  Error host_problem_;         ///< the latest reason why a replica was stranded, or a host rejected
  Instant look_for_hosts_{};   ///< next
  Instant ask_scheduler_{};    ///< next, for hosts
  std::optional<Instant> stalled_since_;   ///< see NodeShortage::stalled
  bool has_trained_before_ = false;        ///< in an earlier session
  std::optional<Duration> slowest_start_;  ///< of the replicas that have started in this session
  std::int64_t slowest_pass_ns_ = 0;       ///< in their trials
  std::int64_t furthest_step_ = 0;         ///< of this session
  std::set<std::string> faults_seen_;      ///< planned ones that have fired
  Instant looked_at_idle_{};               ///< the last time
  std::map<std::size_t, std::int64_t> random_faults_done_;  ///< by index in the plan
  std::optional<Instant> first_commit_;
  std::int64_t resumed_step_ = 0;             ///< where the present history goes on from
  std::uint64_t incarnation_given_up_ = 0;    ///< the last history whose state was damaged
  std::optional<std::int64_t> clean_step_;    ///< to go back to, once all workers are dead
  std::int64_t resumed_epoch_ = 0;            ///< the last one that began from a checkpoint
  std::optional<Instant> kill_deadline_;      ///< of a stop that has a grace time
  std::optional<Instant> boundary_deadline_;  ///< for those that are left to come to a boundary
  bool stop_requested_ = false;
  std::optional<Instant> time_limit_;
  bool time_is_over_ = false;
  std::optional<Instant> allocation_end_;  ///< by the scheduler's time limit
  bool stops_for_allocation_end_ = false;
  StopBudget stop_budget_;
  StepOrder step_order_;
  Duration grace_{};  ///< of the stop that is under way
  bool has_warned_of_notice_ = false;
  std::string stop_reason_;
  std::optional<job::RunEnd> failure_;  ///< the run is being stopped for it
  bool ending_ = false;
  std::optional<job::RunEnd> end_;
  GroupRestarts restarts_;
  std::optional<actor::RestartBudget> lighthouse_budget_;
  std::optional<Instant> lighthouse_restart_at_;

  // In the order of their making.
  std::unique_ptr<actor::System> system_;
  std::unique_ptr<Hosts> hosts_;  ///< none: this host alone
  actor::ActorRef<job::RunObserver> observer_;
  std::optional<actor::ProcMesh> lighthouse_;
  std::unique_ptr<quorum::DeathReporter> death_reporter_;
  std::optional<actor::ProcMesh> mesh_;
  std::optional<actor::ActorMesh<job::WorkerControl>> control_;
  CheckpointTimer checkpoint_timer_{config_};
  std::optional<Evaluation> evaluation_;  ///< none: the run has no validation split
  std::optional<ProfileCollector> profile_;
};

}  // namespace teson::cluster
