#pragma once

#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/hosts/launchers/kubernetes/kubernetes_objects.h"

namespace teson::hosts {

/// The parts of a pod's specification that the command line decides, each as one line of JSON,
/// which YAML reads too.
struct PodOptions {
  std::string resources;  ///< of a pod with one container
  /// Of a pod with two, which together request the same.
  std::string worker_resources;
  std::string controller_resources;
  std::string tolerations;
  std::string node_selector;
  std::string groups;
  std::string volumes;
  std::string mounts;
  std::string variable_sources;
  std::vector<std::string> variables;
  std::string secret_data;  ///< what these and the volumes refer to in the run's Secret
};

/// `file`: the entry of the Secret `name` that the pod finds in /teson. `invalid` names the option.
Result<PodOptions> pod_options(const PodsWanted& wanted, const std::string& name,
                               const std::string& file);

}  // namespace teson::hosts
