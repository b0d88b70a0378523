#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "teson/hosts/deep_check.h"
#include "teson/hosts/launchers/container.h"

namespace teson::hosts {

/// What is done about machines that seem to be sick.
enum class HealthMode : std::uint8_t {
  ignore,   ///< nobody looks
  observe,  ///< what is found, and what would be done, is written down
  act,      ///< others are used before them, and who trains there moves to one that stands by
};

/// The choices that the user has left open. A run that is found on the machines keeps its own.
struct KeptRounding {
  bool compute = true;        ///< train.compute was "auto"
  bool fused_kernels = true;  ///< train.fused_kernels was not given
};

/// The machines of a run, as its command line names them.
struct HostsWanted {
  int count = 0;      ///< to train on; 0: this machine alone. Others that join stand by
  int spares = 0;     ///< such others that SLURM is asked for
  int count_min = 0;  ///< to start on, if the rest are not there; 0: `count`
  /// Reached by ssh. None: SLURM starts the agents, or somebody does (`teson host --join FOLDER`).
  std::vector<std::string> names;
  /// Where agents and workers reach this machine: `tcp:HOST:PORT`, port 0 for a free one. Empty: at
  /// its address in the network of the first name, or of the way out.
  /// With it, no agents are started in a SLURM allocation.
  std::string listen;
  /// SLURM starts agents alone, in a job of theirs: its nodes need not share a folder with this
  /// machine, from which the run is watched.
  bool from_here = false;
  std::string job_mark;  ///< by which that job is found, since its number is not known
  bool encrypt = false;  ///< all that machines say to each other
  HealthMode health = HealthMode::act;
  /// What machines have of the run's folder is of earlier runs.
  bool start_anew = false;
  KeptRounding keeps;
  int gpus_per_node = 0;  ///< 0: none are asked for
  std::string interface;  ///< of the network that carries the run's traffic; empty: by the route
  std::vector<std::string> batch_options;  ///< the site's own, as after --sbatch
  Container container;
  bool has_local_agent = false;        ///< this machine is one of those that join at `listen`
  std::vector<std::string> variables;  ///< for the workers, as after --env
  bool is_takeover = false;            ///< their agents have served a controller that was lost
  bool replaces_first_node = false;    ///< their agents have waited for one that never came
  /// They are an actor program's, which starts their agents, and may lend the run its spares.
  bool are_borrowed = false;
  DeepCheck deep_check;
};

/// What happens to an actor program's new procs for a lost host while there is no spare.
struct SparePolicy {
  double timeout_s = 60;  ///< how long they wait for one
  bool may_share = true;  ///< whether they then start on the other hosts of their mesh
  std::string advice = "add --spares";  ///< how the user gets more spares
};

}  // namespace teson::hosts
