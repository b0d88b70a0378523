#pragma once

#include <map>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/hosts/script_files.h"
#include "teson/job/config.h"

namespace teson::hosts {

/// In a pod's environment: the machine as people know it, and the run's Job.
inline constexpr const char* pod_variable = "TESON_POD";
inline constexpr const char* pods_job_variable = "TESON_PODS_JOB";
/// Also there: how many GPUs the pod has requested.
inline constexpr const char* pod_gpus_variable = "TESON_POD_GPUS";
/// The containers of a pod with GPUs share this folder.
inline constexpr const char* pod_folder = "/teson-pod";

/// What a run on Kubernetes takes besides its configuration, as the command line names it.
struct PodsWanted {
  int nodes = 0;   ///< pods that train; the first also holds the controller
  int spares = 0;  ///< pods that stand by
  std::string image;
  /// The PersistentVolumeClaim that all pods share as their working folder. Empty: each has a
  /// folder of its own, which goes with it.
  std::string claim;
  bool needs_no_claim = false;      ///< The user accepts that the pods' files end with them.
  std::vector<std::string> limits;  ///< of a pod: "nvidia.com/gpu=8"
  int gpus_per_node = 0;
  std::string gpu_resource = "nvidia.com/gpu";
  std::vector<std::string> tolerations;     ///< "KEY[=VALUE][:EFFECT]"
  std::vector<std::string> node_selectors;  ///< "KEY=VALUE"
  std::vector<std::string> volumes;         ///< "CLAIM:/MOUNT" or "/HOST/PATH:/MOUNT"
  std::vector<int> groups;                  ///< supplemental ones, which own the GPUs' device files
  Duration grace{};                         ///< that a stop with a checkpoint is expected to take
  bool encrypt = false;
  bool is_printed = false;           ///< The user then adds the run's secret.
  std::vector<std::string> words;    ///< further options for `teson train` in the first pod
  std::vector<std::string> secrets;  ///< whose keys become variables
  /// These go into the run's Secret. The user adds those without a value.
  std::map<std::string, std::optional<std::string>> variables;
  ScriptFiles code;
  std::string digest;  ///< tells the Job from that of another run of the same name
};

/// The GPUs of each pod, by gpus_per_node or else by its limits.
int gpus_of(const PodsWanted& wanted);

/// A run's name as that of its objects, which may have no underscores.
std::string kubernetes_name(std::string run);

/// A run as YAML for kubectl.
struct KubernetesObjects {
  std::string common;  ///< the Secret with the configuration, and what else must be there first
  std::string rights;  ///< to replace pods on bad or unreachable nodes
  std::string job;
};

/// Those of this run, with a new secret. `invalid`, in words of the command line, for what no
/// cluster would take.
Result<KubernetesObjects> kubernetes_objects(const job::Config& config, const PodsWanted& wanted);

/// The same for `teson run`: the pods find `source` in /teson/NAME.py, and `words` are the program
/// and its arguments. `options` are further options of `teson run`, quoted for a shell.
Result<KubernetesObjects> kubernetes_script_objects(const std::string& name,
                                                    const std::string& source,
                                                    const std::string& options,
                                                    const PodsWanted& wanted);

}  // namespace teson::hosts
