#include "teson/cluster/hosts/machine_health.h"

#include <chrono>
#include <filesystem>
#include <optional>
#include <set>
#include <system_error>

#include "teson/base/clock.h"
#include "teson/base/file_exists.h"
#include "teson/cluster/hosts/fabric_check.h"
#include "teson/cluster/hosts/gpu_health.h"
#include "teson/cluster/launchers/kubernetes.h"
#include "teson/reliability/network_counters.h"

namespace teson::cluster {
namespace {

constexpr Duration look_interval = std::chrono::seconds(2);
/// What takes longer than a look at files.
constexpr Duration gpus_interval = std::chrono::minutes(1);
/// A tool that hangs in the driver cannot be killed, so each try may leave a process behind.
constexpr Duration hung_tool_interval = std::chrono::hours(1);
/// A broken tool may say something else each time.
constexpr int gpu_notes_max = 8;
/// What the kernel has said in this time before the first look counts.
constexpr Duration log_age = std::chrono::hours(24);

// On a machine that does not share the run's folder, that is yet to be made.
std::filesystem::path nearest_folder(std::filesystem::path folder) {
  while (!file_exists(folder) && folder.has_relative_path())
    folder = folder.parent_path();
  return folder;
}

}  // namespace

OwnHealth::~OwnHealth() {
  stop();
}

void OwnHealth::stop() {
  if (!thread_.joinable()) return;
  queue_.post([this] { ending_ = true; });
  thread_.join();
  ending_ = false;
}

void OwnHealth::watch(const actor::ActorRef<HealthObserver>& observer, std::uint64_t number,
                      const std::string& folder, std::int32_t gpus, const std::string& python,
                      const std::vector<std::string>& nccl_settings) {
  // A second call starts over, but leaves the GPUs to the workers that they may have by now.
  const bool admits = gpus > 0 && !thread_.joinable();
  stop();
  thread_ = Thread("teson-health", [=, this, run = proc_.actor(observer)] {
    if (const auto finding = admits ? admit_gpus(gpus, python) : std::nullopt) {
      if (finding->is_sick) return (void)run.cast<&HealthObserver::rejected>(number, finding->text);
      (void)run.cast<&HealthObserver::host_notice>(number, finding->text);
    }
    if (!nccl_settings.empty()) {
      for (const std::string& line : describe_fabric(nccl_settings))
        (void)run.cast<&HealthObserver::host_notice>(number, line);
    }
    std::optional<reliability::Examination> examination;
    if (!look_) examination.emplace(nearest_folder(folder), log_age);
    if (gpus > 0 && examination && !examination->reads_kernel_log()) {
      (void)run.cast<&HealthObserver::notice>(std::string(
          "the agents may not read /dev/kmsg, so health checks do not see the GPU driver's log"));
    }
    // The cable that damaged frames before may have been changed.
    reliability::NetworkCounters network;
    network.begin_anew();
    std::set<std::string> told;
    int notes_left = gpu_notes_max;
    Instant look_at_gpus = now();
    for (std::int64_t looks = 0; !ending_; ++looks) {
      std::vector<std::string> reasons;
      const auto tell = [&](const std::vector<reliability::Finding>& findings) {
        for (const auto& finding : findings) {
          if (finding.is_sick && told.insert(finding.text).second) reasons.push_back(finding.text);
        }
      };
      tell(examination ? examination->look() : look_());
      if (examination) tell(network.look());
      if (examination && now() >= look_at_gpus) {
        const std::size_t before = reasons.size();
        const Instant asked = now();
        const auto findings = examine_gpus(gpus);
        tell(findings);
        for (const auto& finding : findings) {
          if (gpus > 0 && !finding.is_sick && notes_left > 0 && told.insert(finding.text).second) {
            --notes_left;
            (void)run.cast<&HealthObserver::host_notice>(number, finding.text);
          }
        }
        look_at_gpus = now() + (now() - asked < gpus_interval ? gpus_interval : hung_tool_interval);
        if (reasons.size() > before) look_at_gpus = Instant::max();
      }
      if (leaves_ && told.insert(leaves_text).second) reasons.emplace_back(leaves_text);
      if (looks == 0 || !reasons.empty())
        (void)run.cast<&HealthObserver::examined>(number, reasons);
      // By now the kubelet has reported why it restarted this agent.
      if (const auto notice = looks == 1 ? pod_memory_notice() : std::nullopt)
        (void)run.cast<&HealthObserver::notice>(*notice);
      queue_.run_until(now() + look_interval);
    }
  });
}

}  // namespace teson::cluster
