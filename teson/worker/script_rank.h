#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "teson/train/script/rounds.h"
#include "teson/worker/group_activity.h"
#include "teson/worker/rank_process.h"
#include "teson/worker/step_profiler.h"

namespace teson::worker {

/// This process as one worker of `teson launch`. The script makes the calls, in their order here.
class ScriptRank {
 public:
  /// Waits for the controller's order, or ends the process. `disk`, `work`: see run_rank.
  explicit ScriptRank(checkpoint::Disk* disk = nullptr,
                      std::function<Duration()> work = time_of_other_threads);

  const job::Config& config() const { return process_.config; }
  const job::WorkerOrder& order() const { return process_.order; }

  struct Parts {
    train::Script& script;
    train::Arrays& arrays;
    std::string execution_class;  ///< see Engine::execution_class
    std::int64_t parameters = 0;  ///< trainable ones, as far as the script has kept them by now
    std::function<void(std::uint64_t key)> flip_bit;  ///< see FaultInjector
    /// Called before the process ends because the session stops. It has a few seconds.
    std::function<void()> clean_up = {};
  };
  /// Joins the quorum. The others then wait for this worker, so the script calls it as late as it
  /// can. Returns the state at which the script is to enter, or none for its start.
  Result<train::SavedState> join(const Parts& parts);
  const train::Group& group() const { return process_.links->group(); }
  /// The ranks with which this one exchanges activations.
  const train::Group& activation_group() const {
    if (config().cluster.moves_tokens()) return group();
    const train::ReplicaMesh mesh = process_.links->mesh();
    return mesh.tensor().size() > 1 ? mesh.tensor() : mesh.context();
  }
  train::Rounds& rounds() { return *rounds_; }
  std::int64_t step() const { return replica_->state().step; }
  std::int64_t empty_steps() const { return replica_->state().empty_steps; }
  /// Whether the state to enter at is another run's, whose settings this run need not keep.
  bool begins_branch() const { return begins_branch_; }

  /// For the controller's terminal. Threads: any.
  void print(const job::PrintedLine& line) const;
  void report_validation_loss(double loss) const;
  void report_service(const job::ServiceReport& report) const;
  /// The steps that the controller has last asked to have recorded; empty if it never has.
  job::StepRange steps_to_profile();
  /// Takes the script's recording of one of them.
  void report_profile(std::int64_t step, profile::Recording recording);
  /// Before `exit`, as RunObserver::raised.
  void report_exception(const std::string& cause) const;

  /// Ends the process, after an error of the script or of its rounds.
  [[noreturn]] void exit(const Error& error);

 private:
  RankProcess process_;
  std::function<Duration()> work_;
  std::function<void()> clean_up_;
  bool begins_branch_ = false;
  std::optional<train::ScriptReplica> replica_;
  std::optional<train::Rounds> rounds_;
  std::optional<GroupActivity> of_group_;
  std::optional<StartReports> activity_;
  std::optional<StepProfiler> profiler_;
};

}  // namespace teson::worker
