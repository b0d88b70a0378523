#pragma once

#include <cstdint>
#include <deque>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "teson/actor/actor_mesh.h"
#include "teson/actor/call.h"
#include "teson/actor/proc_mesh.h"
#include "teson/actor/system.h"
#include "teson/base/error.h"
#include "teson/controller/control/mesh_workers.h"
#include "teson/controller/control/run_context.h"
#include "teson/job/control.h"

namespace teson::controller {

/// Measures the validation loss of a run's checkpoints, in a process of its own.
/// No step waits for it, and none is touched by its end: then it is started again. While it
/// measures one, newer ones may come: the newest is next, and those between are left out, unless
/// checkpoint.keep_best is set. One thread, the controller's.
class Evaluation {
 public:
  /// Both outlive it.
  Evaluation(const RunContext& run, MeshWorkers& workers);

  /// This one was written, and will soon lie on this machine. Unless it `is_due`, it is measured
  /// only if it remains the run's last.
  void add(std::int64_t step, std::filesystem::path checkpoint, bool is_due);
  bool is_busy() const { return call_.has_value(); }
  /// The name of the host on which the process lives, or "".
  std::string host() const { return procs_ ? host_->name() : ""; }
  /// Tells the journal what was found, and begins what is next. To be called often. False: there is
  /// nothing to wait for. `training_goes_on`: it takes but a small share of a processor.
  bool tick(bool training_goes_on);
  /// When the run is complete: removes what checkpoint.keep_best has kept only until it was
  /// validated, and names the best.
  void finish();

 private:
  /// The process ends that often before a checkpoint is given up.
  static constexpr int tries_max = 3;

  struct Checkpoint {
    std::int64_t step = 0;
    std::filesystem::path path;
    int tries = 0;
  };
  bool keeps_best() const { return run_.config.checkpoint.keep_best > 0; }
  Result<void> start();
  void take(Result<std::vector<double>> loss);

  const RunContext& run_;
  MeshWorkers& workers_;
  std::optional<actor::Host> host_;
  std::deque<Checkpoint> waiting_;
  bool is_due_ = true;
  Checkpoint measured_;  ///< by the call
  std::optional<actor::ProcMesh> procs_;
  std::optional<actor::ActorMesh<job::Evaluator>> evaluator_;
  std::optional<actor::CallOne<std::vector<double>>> call_;
};

}  // namespace teson::controller
