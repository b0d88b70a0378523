#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <tuple>
#include <vector>

#include "teson/actor/actor_ref.h"
#include "teson/actor/endpoints.h"
#include "teson/base/error.h"
#include "teson/job/profile.h"
#include "teson/job/reports.h"

namespace teson::job {

/// What the controller and a worker say to each other. The step loop is never on this path: the
/// worker's actor posts to it, and the controller only listens.

/// The controller's side. Hosted by the controller; workers cast to it.
class RunObserver {
 public:
  virtual ~RunObserver() = default;
  virtual void step_committed(const StepReport& report) = 0;
  virtual void checkpoint_ended(const CheckpointReport& report) = 0;
  /// The last checkpoint is about to be written, and nothing else goes on until it is.
  virtual void saving(std::int64_t step) = 0;
  virtual void states_differ(const StateReport& report) = 0;
  virtual void audited(const AuditReport& report) = 0;
  virtual void slow(const SlowReport& report) = 0;
  virtual void checkpoint_damaged(const DamagedCheckpoint& report) = 0;
  virtual void starting(const StartReport& report) = 0;
  virtual void listening(const ListeningReport& report) = 0;
  virtual void entered(const EnteredReport& report) = 0;
  virtual void finished(const RunEnd& end) = 0;
  /// The rank is about to end itself for this reason. `invalid`: starting it again would not help.
  virtual void failed(std::int32_t replica, const Error& error) = 0;
  /// Comes before `failed`, if that is for an exception of the script which no host would cause.
  /// `step`: that of the script's last boundary.
  virtual void raised(std::int32_t replica, std::int64_t step, const std::string& cause) = 0;
  /// The replica has obeyed WorkerControl::leave_at_boundary, and only waits to be ended.
  virtual void left(std::int32_t replica, std::uint64_t instance, std::int64_t step) = 0;
  virtual void printed(const PrintedLine& line) = 0;
  virtual void served(const ServiceReport& report) = 0;
  /// A script has measured its validation loss.
  virtual void evaluated(std::int64_t step, double loss) = 0;
  /// Has the run's records uploaded, and tells whether the bucket has them up to this step yet.
  /// `invalid` if another run has taken the bucket's prefix over.
  virtual Result<bool> upload_records(std::int64_t step) = 0;
  using endpoints =
      actor::Endpoints<&RunObserver::step_committed, &RunObserver::checkpoint_ended,
                       &RunObserver::saving, &RunObserver::states_differ, &RunObserver::slow,
                       &RunObserver::checkpoint_damaged, &RunObserver::starting,
                       &RunObserver::listening, &RunObserver::entered, &RunObserver::finished,
                       &RunObserver::failed, &RunObserver::left, &RunObserver::audited,
                       &RunObserver::printed, &RunObserver::evaluated, &RunObserver::upload_records,
                       &RunObserver::served, &RunObserver::raised>;
};

/// Where the ranks of a replica group listen, by shard.
struct GroupPlace {
  std::uint64_t instance = 0;               ///< of the group's present life, in the quorum protocol
  std::vector<std::string> data_addresses;  ///< for the same shard's ranks of other groups
  std::vector<std::string> group_addresses;  ///< for each other; not used where there is one rank
};

/// Everything that a worker needs beside the run's folder.
struct WorkerOrder {
  std::string run_dir;
  std::string prepared;  ///< folder of the prepared corpus
  std::int32_t replica = 0;
  std::int32_t shard = 0;      ///< rank in the replica group
  std::uint64_t instance = 0;  ///< as of GroupPlace
  std::string socket_folder;   ///< where ranks listen, all on one host; empty: over TCP
  std::string controller;      ///< address, as other hosts reach it; where they listen over TCP
  std::string lighthouse;      ///< address; empty: fixed membership
  std::vector<std::string> faults;  ///< as after --inject
  actor::ActorRef<RunObserver> observer;
  bool others_train = false;  ///< it will copy their state, and so loads no checkpoint
  /// The session's cluster.bucket_mb and cluster.prefetch_mb, if the controller has chosen them.
  std::optional<double> bucket_mb{}, prefetch_mb{};
  std::int64_t pass_ns = 0;  ///< as of StartReport, the longest in this session
  std::optional<ProfileOrder> profile;
  std::int64_t save_step = 0;  ///< A script has raised an exception after it, so it is to be saved.
};

/// The worker's side, one an actor proc.
class WorkerControl {
 public:
  virtual ~WorkerControl() = default;
  /// Begins to train; returns at once. Once.
  virtual Result<void> start(const WorkerOrder& order) = 0;
  /// All ranks that it is to meet listen: those of its own group, or with fixed membership of all
  /// groups, by replica. Once.
  virtual void meet(const std::vector<GroupPlace>& groups) = 0;
  /// The whole job ends at the next step boundary, with a checkpoint.
  virtual void stop_at_boundary() = 0;
  virtual void checkpoint_now() = 0;
  /// To a replica's first rank. The replica leaves the job after the first step that it commits
  /// together with cluster.min_replicas of these instances. A later call replaces the list.
  virtual void leave_at_boundary(const std::vector<std::uint64_t>& staying) = 0;
  /// Takes the place of WorkerOrder::profile. The ranks of `teson torchrun` get none.
  virtual void profile(const ProfileOrder&) {}
  using endpoints =
      actor::Endpoints<&WorkerControl::start, &WorkerControl::meet,
                       &WorkerControl::stop_at_boundary, &WorkerControl::checkpoint_now,
                       &WorkerControl::leave_at_boundary, &WorkerControl::profile>;
};

/// In a process beside the workers, of the same program. Spawned with the run's folder and that of
/// its prepared corpus.
class Evaluator {
 public:
  virtual ~Evaluator() = default;
  /// The loss of a checkpoint on the validation split: the mean per token, in nats. If
  /// data.validation has several entries, their own losses follow, with NaN for one that is too
  /// short. While training goes on they are computed at low priority.
  virtual Result<std::vector<double>> evaluate(const std::string& checkpoint,
                                               bool training_goes_on) = 0;
  using endpoints = actor::Endpoints<&Evaluator::evaluate>;
  using arguments = std::tuple<std::string, std::string>;
};

}  // namespace teson::job
