#include "teson/hosts/health/machine_health.h"

#include <algorithm>
#include <chrono>
#include <filesystem>
#include <optional>
#include <set>

#include "teson/base/clock.h"
#include "teson/base/file_exists.h"
#include "teson/base/storage_thread.h"
#include "teson/hosts/health/fabric_check.h"
#include "teson/hosts/health/gpu_health.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/job/run_folder.h"
#include "teson/reliability/infiniband_ports.h"
#include "teson/reliability/network_counters.h"

namespace teson::hosts {
namespace {

constexpr Duration look_interval = std::chrono::seconds(2);
/// What takes longer than a look at files.
constexpr Duration gpus_interval = std::chrono::minutes(1);
/// A tool that hangs in the driver cannot be killed, so each try may leave a process behind.
constexpr Duration hung_tool_interval = std::chrono::hours(1);
/// A host is healthy again once nothing has been found for this long.
constexpr Duration clean_time_min = std::chrono::seconds(30);
/// A broken tool may say something else each time.
constexpr std::size_t host_notes_max = 8;
/// What the kernel has said in this time before the first look counts.
constexpr Duration log_age = std::chrono::hours(24);

// On a machine that does not share the run's folder, that is yet to be made.
std::filesystem::path nearest_folder(std::filesystem::path folder) {
  while (!file_exists(folder) && folder.has_relative_path())
    folder = folder.parent_path();
  return folder;
}

// Looks at the disk of the run folder, and goes by the last answer while that stalls.
class DiskCheck {
 public:
  // Only the controller's folder has a lock; a copy of it has none.
  explicit DiskCheck(const std::filesystem::path& folder)
      : is_shared_(file_exists(job::RunPaths{folder}.lock())), folder_(nearest_folder(folder)) {}

  const std::vector<reliability::Finding>& look() {
    const auto examine = std::bind_front(reliability::examine_disk, folder_);
    if (storage_.wait()) found_ = storage_.call(examine, look_interval).value_or(found_);
    return found_;
  }
  bool is_shared() const { return is_shared_; }

 private:
  const bool is_shared_;
  const std::filesystem::path folder_;
  std::vector<reliability::Finding> found_;
  StorageThread storage_{StorageThread::Descriptors::shared};
};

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
    keep_looking(run, number, folder, gpus);
  });
}

void OwnHealth::keep_looking(const actor::Actor<HealthObserver>& run, std::uint64_t number,
                             const std::string& folder, std::int32_t gpus) {
  std::optional<reliability::Examination> examination;
  if (!look_) examination.emplace("", log_age);
  if (gpus > 0 && examination && !examination->reads_kernel_log()) {
    (void)run.cast<&HealthObserver::notice>(std::string(
        "the agents may not read /dev/kmsg, so health checks do not see the GPU driver's log"));
  }
  // The cable that damaged frames before may have been changed.
  reliability::NetworkCounters network;
  network.begin_anew();
  reliability::InfinibandPorts ports;
  DiskCheck disk(folder);
  std::set<std::string> told;
  std::set<std::string> noted;
  std::vector<reliability::Finding> of_gpus;
  Instant look_at_gpus = now();
  Instant last_found{};
  for (std::int64_t looks = 0; !ending_; ++looks) {
    std::vector<std::string> reasons;
    const auto tell = [&](const std::vector<reliability::Finding>& findings,
                          bool with_notes = false) {
      for (const auto& [is_sick, text] : findings) {
        if (is_sick) {
          last_found = now();
          if (told.insert(text).second) reasons.push_back(text);
        } else if (with_notes && noted.size() < host_notes_max && noted.insert(text).second) {
          (void)run.cast<&HealthObserver::host_notice>(number, text);
        }
      }
    };
    if (examination && now() >= look_at_gpus) {
      const Instant asked = now();
      of_gpus = examine_gpus(gpus);
      look_at_gpus = now() + (now() - asked < gpus_interval ? gpus_interval : hung_tool_interval);
      if (std::ranges::any_of(of_gpus, &reliability::Finding::is_sick))
        look_at_gpus = Instant::max();
    }
    const Instant began = now();
    tell(examination ? examination->look() : look_());
    if (examination) {
      for (const auto& finding : disk.look()) {
        if (!disk.is_shared()) {
          tell({finding});
        } else if (noted.insert(finding.text).second) {  // No other host would fare better.
          (void)run.cast<&HealthObserver::notice>(finding.text);
        }
      }
      tell(network.look());
      tell(ports.look(), /*with_notes=*/true);
      tell(of_gpus, /*with_notes=*/gpus > 0);
    }
    if (leaves_) tell({{true, leaves_text}});
    const bool has_recovered = !told.empty() && began >= last_found + clean_time_min;
    if (has_recovered) told.clear();
    if (looks == 0 || !reasons.empty() || has_recovered)
      (void)run.cast<&HealthObserver::examined>(number, reasons);
    // By now the kubelet has reported why it restarted this agent.
    if (const auto notice = looks == 1 ? own_launcher().restart_notice() : std::nullopt)
      (void)run.cast<&HealthObserver::notice>(*notice);
    queue_.run_until(now() + look_interval);
  }
}

}  // namespace teson::hosts
