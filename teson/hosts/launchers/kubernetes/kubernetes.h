#pragma once

#include <memory>
#include <optional>
#include <stop_token>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/hosts/launchers/kubernetes/kubernetes_objects.h"
#include "teson/hosts/launchers/scheduler.h"

namespace teson::hosts {

// A run as a Kubernetes Job, seen from a machine whose kubectl reaches the cluster. The Job starts
// again what is lost, the controller too, which resumes.

/// Whether the Job of this name waits or runs. `invalid` if it has another PodsWanted::digest.
Result<bool> has_kubernetes_job(const std::string& name, const std::string& digest);
/// Makes the objects. What an earlier Job of the name has left goes; its volume stays.
Result<void> submit_kubernetes_job(const std::string& name, const KubernetesObjects& objects);
/// Shows what the first pod prints from now on, until the Job has ended: `failed` unless it is
/// complete; or until `stop` is requested: `aborted`.
Result<void> follow_kubernetes_job(const std::string& job, const std::stop_token& stop);

/// A pod on a bad node stays, so that no other pod of the run gets that node's GPUs, and the Job
/// grows by one pod.
std::unique_ptr<Scheduler> kubernetes_scheduler(std::string job);

/// For an agent in a pod: a line for the user if its container was restarted because it ran out of
/// memory. It may wait for the cluster for some seconds.
std::optional<std::string> pod_memory_notice();

/// A pod whose machine does not answer is only replaced once somebody removes it by force. The
/// agents of the other pods do: that of the first one, and all while they have no run to serve,
/// since then the first one may be lost. One thread.
class LostPods {
 public:
  /// From time to time. Outside of a run's pods it does nothing; else it may wait for the cluster
  /// for some seconds.
  void look(bool has_run);

 private:
  Instant next_{};
  Instant run_seen_ = now();
  std::string told_;
};

/// Of lines "TIME NAME", each a pod and when it should have been gone, the names of those that
/// should have been gone before `time`. All times as Kubernetes writes them:
/// "2026-12-23T12:29:03Z".
std::vector<std::string> pods_gone_before(std::string_view lines, std::string_view time);

}  // namespace teson::hosts
