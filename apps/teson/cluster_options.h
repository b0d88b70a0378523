#pragma once

#include <memory>

#include <CLI/CLI.hpp>

#include "apps/teson/number_range.h"
#include "teson/hosts/launchers/kubernetes/kubernetes_launcher.h"

namespace teson::apps {

/// Adds --on, which sets `launcher`, and the options that need it. Returns --on.
inline CLI::Option* add_cluster_options(CLI::App& command,
                                        std::shared_ptr<const hosts::Launcher>& launcher,
                                        bool& prints) {
  const auto pods = std::make_shared<hosts::PodsWanted>();
  auto* on = command
                 .add_option_function<std::string>(
                     "--on",
                     [pods, &launcher](const std::string&) {
                       launcher = hosts::kubernetes_launcher(pods);
                     },
                     "kubernetes: run as a Job with a pod for each node, in kubectl's "
                     "current cluster. Rerun the command to reattach")
                 ->check(CLI::IsMember({"kubernetes"}));
  const auto add = [&](const char* name, auto& value, const char* help) {
    return command.add_option(name, value, help)->allow_extra_args(false)->needs(on);
  };
  add("--image", pods->image, "Container image with Tesón installed");
  add("--claim", pods->claim, "PersistentVolumeClaim to mount as every pod's working directory");
  command
      .add_flag("--no-claim", pods->needs_no_claim,
                "Start without a volume, although the pods' files are lost with them")
      ->needs(on);
  add("--limits", pods->limits, "Resource limits per pod, such as memory=400Gi,rdma/hca=8")
      ->delimiter(',');
  add("--gpu-resource", pods->gpu_resource,
      "Kubernetes resource that --gpus-per-node requests, such as amd.com/gpu")
      ->capture_default_str();
  add("--toleration", pods->tolerations,
      "KEY[=VALUE][:EFFECT] of a node taint to tolerate, besides the GPU's. Repeatable");
  add("--node-selector", pods->node_selectors, "LABEL=VALUE that nodes must have. Repeatable");
  add("--volume", pods->volumes,
      "CLAIM:/MOUNT or /HOST/PATH:/MOUNT to mount in every pod. Repeatable");
  add("--secret", pods->secrets,
      "Kubernetes Secret whose keys become variables in every pod. Repeatable");
  add("--group", pods->groups,
      "Supplemental group ID, such as that of `render` for AMD GPUs. Repeatable")
      ->check(number_from(0, 2'147'483'647));
  command.add_flag("--print", prints, "Print the Kubernetes manifests as YAML and exit")->needs(on);
  return on;
}

}  // namespace teson::apps
