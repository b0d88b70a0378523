#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <optional>
#include <string>

#include "teson/actor/actor_mesh.h"
#include "teson/actor/call.h"
#include "teson/actor/proc_mesh.h"
#include "teson/actor/system.h"
#include "teson/base/error.h"
#include "teson/cluster/telemetry/run_journal.h"
#include "teson/job/config.h"
#include "teson/job/control.h"
#include "teson/job/run_folder.h"

namespace teson::cluster {

/// Measures the validation loss of a run's checkpoints, in a process of its own.
/// No step waits for it, and none is touched by its end: then it is started again. While it
/// measures one, newer ones may come: the newest is next, and those between are left out. One
/// thread, the controller's.
class Evaluation {
 public:
  /// All outlive it.
  Evaluation(const job::Config& config, const job::RunPaths& paths,
             const std::filesystem::path& prepared, RunJournal& journal,
             std::function<actor::Host()> choose_host);

  /// This one was written, and will soon lie on this machine.
  void add(std::int64_t step, std::filesystem::path checkpoint);
  /// Tells the journal what was found, and begins what is next. To be called often. False: there is
  /// nothing to wait for. `training_goes_on`: it takes but a small share of a processor.
  bool tick(bool training_goes_on);

 private:
  /// The process ends that often before a checkpoint is given up.
  static constexpr int tries_max = 3;

  struct Checkpoint {
    std::int64_t step = 0;
    std::filesystem::path path;
    int tries = 0;
  };
  Result<void> start();
  void take(Result<double> loss);

  const job::Config& config_;
  const job::RunPaths& paths_;
  const std::filesystem::path& prepared_;
  RunJournal& journal_;
  const std::function<actor::Host()> choose_host_;
  std::optional<actor::Host> host_;
  std::optional<Checkpoint> next_;
  Checkpoint measured_;  ///< by the call
  std::optional<actor::ProcMesh> procs_;
  std::optional<actor::ActorMesh<job::Evaluator>> evaluator_;
  std::optional<actor::CallOne<double>> call_;
};

}  // namespace teson::cluster
