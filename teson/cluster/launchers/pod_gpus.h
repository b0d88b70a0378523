#pragma once

#include <optional>
#include <string>

namespace teson::cluster {

/// The controller's container has no GPUs, but checks the job against their memory. So the agent of
/// the first pod leaves it the output of `teson-worker devices`. Elsewhere this does nothing.
void publish_pod_gpus();

/// Waits for that output, which is empty if the agent could not get it. Unset outside such a pod.
std::optional<std::string> published_pod_gpus();

}  // namespace teson::cluster
