#pragma once

#include <CLI/CLI.hpp>

#include "apps/teson/number_range.h"
#include "teson/hosts/launchers/kubernetes/kubernetes_objects.h"

namespace teson::apps {

/// The options that describe a pod, for `teson train` and `teson run`. They need the option `on`.
inline void add_pod_options(CLI::App& command, CLI::Option* on, cluster::PodsWanted& pods) {
  const auto add_list = [&](const char* name, auto& list, const char* help) {
    return command.add_option(name, list, help)->allow_extra_args(false)->needs(on);
  };
  command
      .add_option("--gpu-resource", pods.gpu_resource,
                  "Kubernetes resource that --gpus-per-node requests, such as amd.com/gpu")
      ->capture_default_str()
      ->needs(on);
  add_list("--toleration", pods.tolerations,
           "KEY[=VALUE][:EFFECT] of a node taint to tolerate, besides the GPU's. Repeatable");
  add_list("--node-selector", pods.node_selectors, "LABEL=VALUE that nodes must have. Repeatable");
  add_list("--volume", pods.volumes,
           "CLAIM:/MOUNT or /HOST/PATH:/MOUNT to mount in every pod. Repeatable");
  add_list("--secret", pods.secrets,
           "Kubernetes Secret whose keys become variables in every pod. Repeatable");
  add_list("--group", pods.groups,
           "Supplemental group ID, such as that of `render` for AMD GPUs. Repeatable")
      ->check(number_from(0, 2'147'483'647));
}

}  // namespace teson::apps
