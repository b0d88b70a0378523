#pragma once

#include <memory>
#include <optional>
#include <set>
#include <string>

#include "teson/controller/control/bucket_probes.h"
#include "teson/controller/control/checkpoint_requests.h"
#include "teson/controller/control/checkpoint_timer.h"
#include "teson/controller/control/choose_buckets.h"
#include "teson/controller/control/evaluation.h"
#include "teson/controller/control/fault_injector.h"
#include "teson/controller/control/folder_watch.h"
#include "teson/controller/control/lighthouse_link.h"
#include "teson/controller/control/mesh_workers.h"
#include "teson/controller/control/parts.h"
#include "teson/controller/control/step_order.h"
#include "teson/controller/control/supervisor.h"
#include "teson/controller/storage/run_mirror.h"
#include "teson/controller/telemetry/profile_collector.h"

namespace teson::controller {

struct ControllerOptions {
  hosts::Scheduler* scheduler = nullptr;  ///< null outside SLURM and Kubernetes
  OpenSupervisor open_supervisor{};       ///< a job of `teson torchrun` needs it
  /// What starts processes on this machine; none: the operating system.
  std::shared_ptr<actor::detail::Launcher> launcher{};
  /// The run ends at the first step boundary after this instant, with a checkpoint.
  std::optional<Instant> time_limit{};
  std::optional<job::StepRange> profile{};  ///< the steps that workers record
  SizeCheck check_size{};                   ///< without one, any size is taken to fit
  ChooseBuckets choose_buckets{};  ///< without one, workers take the job's sizes or the defaults
  RunMirror* mirror = nullptr;     ///< null unless checkpoints go to a bucket
};

/// Runs one session of a job, on this host or on those that are wanted. It makes the parts that
/// own the rules, and hands them the workers' reports and the time. It is never on the path of a
/// step. One thread runs it and its parts; other threads post to its queue.
class Controller {
 public:
  /// All outlive it, and so does the scheduler.
  Controller(const job::Config& config, job::RunFolder& folder, const job::FaultPlan& faults,
             const hosts::HostsWanted& hosts, RunJournal& journal, hosts::EventQueue& queue,
             ControllerOptions options);
  /// Workers end first: the lighthouse must not take their end for a failure.
  ~Controller() { workers_.close(); }

  /// Runs the job to its end. Whatever happens, no process is left when the destructor returns.
  job::RunEnd run();

  /// Whether it was ended for ControllerOptions::time_limit.
  bool time_is_over() const { return parts_.stops.time_is_over(); }
  /// Whether it was stopped in order to go on in another allocation.
  bool wants_requeue() const { return parts_.stops.wants_requeue(); }
  /// When it last lost a host. A takeover begins with such a loss.
  std::optional<Instant> host_lost_at() const { return host_lost_at_; }

  /// From the queue: one of job::run_signals has come.
  void on_signal(int signal);

  /// From the queue: begins what `teson scale` or `teson drain` asks for, without a size check.
  Result<JobSize> resize(const SizeRequest& request);

 private:
  class Observer;

  Result<void> start();
  void serve_admin();
  Result<void> start_workers();
  Instant next_deadline();
  void tick();
  void tick_mirror();
  void restart_due();
  void finish();
  void finish_profile();
  void record(const std::vector<job::StepReport>& reports);

  void save(SizeEndpoint::Reply reply);
  void profile(SizeEndpoint::Reply reply);

  void on_committed(const job::StepReport& report);
  void on_served(const job::ServiceReport& report);
  void on_first_commit();
  void on_checkpoint(job::CheckpointReport report);
  void on_entered(const job::EnteredReport& report);
  void on_actor_failure(const actor::ActorFailure& failure);
  void on_worker_exit(const actor::ProcExit& exit);
  void on_group_end(Group& group);
  void on_respawned(int replica, const Result<void>& result);

  job::RunFolder& folder_;
  hosts::EventQueue& queue_;
  ControllerOptions options_;
  console::RetryNotice hosts_notice_;
  std::set<std::string> damaged_;   ///< checkpoints that were told of; many ranks may report one
  std::int64_t resumed_epoch_ = 0;  ///< the last one that began from a checkpoint
  std::uint64_t incarnation_ = 0;   ///< of the newest commit
  std::optional<Instant> host_lost_at_;

  // Each uses only those above it.
  MeshWorkers workers_;
  RunContext run_;
  FolderWatch folder_watch_{folder_, run_.journal};
  Parts parts_{run_};
  FaultInjector injector_;
  BucketProbes bucket_probes_{parts_, workers_};
  StepOrder step_order_;
  CheckpointTimer checkpoint_timer_{run_.config, run_.failure_rate};
  CheckpointRequests checkpoint_requests_;
  std::optional<Evaluation> evaluation_;  ///< none: the run has no validation split
  std::optional<ProfileCollector> profile_;
  std::vector<SizeEndpoint::Reply> profile_readers_;
  double step_seconds_ = 0;                 ///< of the newest commit
  std::unique_ptr<Supervisor> supervisor_;  ///< only for `teson torchrun`
  LighthouseLink lighthouse_{run_,         folder_,
                             queue_,       parts_.groups,
                             parts_.stops, std::bind_front(&Parts::on_quorum_event, &parts_)};
};

}  // namespace teson::controller
