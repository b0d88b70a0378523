#include "teson/hosts/health/health_watch.h"

#include <chrono>
#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/clock.h"
#include "teson/hosts/health/bandwidth_check.h"

namespace teson::hosts {
namespace {

// scontrol's manual asks programs to call it as seldom as they can.
constexpr Duration drain_interval = std::chrono::seconds(30);

}  // namespace

/// The machines, by the numbers that they were given.
struct HealthWatch::Known {
  Mutex mutex;
  Events events;
  std::vector<actor::Host> hosts;
  std::vector<actor::Actor<MachineHealth>> agents;
  std::set<std::uint64_t> examined;
  std::set<std::string> notices;
  std::set<std::string> flagged;
  std::map<std::string, std::string> drained;  ///< by SLURM, and why
  std::optional<BandwidthCheck> bandwidth;     ///< of a GPU job
};

class HealthWatch::Observer final : public HealthObserver {
 public:
  explicit Observer(std::shared_ptr<Known> known) : known_(std::move(known)) {}

  void examined(std::uint64_t number, const std::vector<std::string>& reasons) override {
    const std::lock_guard lock(known_->mutex);
    if (number >= known_->hosts.size()) return;  // the watch is over
    const actor::Host& host = known_->hosts[number];
    for (const std::string& reason : reasons)
      known_->events.sick(host.name(), reason, reason == leaves_text);
    if (!reasons.empty()) {
      known_->flagged.insert(host.name());
    } else if (!known_->drained.contains(host.name()) && known_->flagged.erase(host.name()) > 0) {
      known_->events.recovered(host.name());
    }
    if (!known_->examined.insert(number).second) return;
    if (known_->bandwidth) known_->bandwidth->add(host.name(), known_->agents[number]);
    known_->events.examined(host);
  }
  void rejected(std::uint64_t number, const std::string& reason) override {
    const std::lock_guard lock(known_->mutex);
    if (number >= known_->hosts.size()) return;
    known_->flagged.insert(known_->hosts[number].name());
    known_->events.rejected(known_->hosts[number], reason);
  }
  void notice(const std::string& what) override {
    const std::lock_guard lock(known_->mutex);
    if (!known_->hosts.empty() && known_->notices.insert(what).second) known_->events.say(what);
  }
  // Only the first of the hosts that agree is named.
  void host_notice(std::uint64_t number, const std::string& what) override {
    const std::lock_guard lock(known_->mutex);
    if (number < known_->hosts.size() && known_->notices.insert(what).second)
      known_->events.say(fmt::format("host '{}': {}", known_->hosts[number].name(), what));
  }

 private:
  const std::shared_ptr<Known> known_;
};

HealthWatch::HealthWatch(actor::System& system, std::string folder, int gpus, std::string python,
                         const Launcher* scheduler, std::vector<std::string> nccl_settings,
                         Events events)
    : folder_(std::move(folder)),
      gpus_(gpus),
      python_(std::move(python)),
      nccl_settings_(std::move(nccl_settings)),
      known_(std::make_shared<Known>()),
      observer_(system.host<HealthObserver>("health", std::make_unique<Observer>(known_))) {
  known_->events = std::move(events);
  if (gpus > 0) known_->bandwidth.emplace(known_->events.say);
  if (scheduler != nullptr)
    drain_watch_ = Thread("teson-drains", [this, scheduler] { watch_drains(*scheduler); });
}

HealthWatch::~HealthWatch() {
  queue_.post([this] { ending_ = true; });
  if (drain_watch_.joinable()) drain_watch_.join();
  {
    const std::lock_guard lock(known_->mutex);
    known_->hosts.clear();
    known_->agents.clear();
  }
  // The observer no longer uses it, and must not wait for its last measurement.
  known_->bandwidth.reset();
}

void HealthWatch::add(const actor::Host& host) {
  const std::lock_guard lock(known_->mutex);
  const std::uint64_t number = known_->hosts.size();
  known_->hosts.push_back(host);
  known_->agents.emplace_back(host.spawn<MachineHealth>("health"));
  examine(number);
}

// An agent that is gone joins again.
void HealthWatch::examine(std::uint64_t number) {
  (void)known_->agents[number].cast<&MachineHealth::watch>(observer_, number, folder_, gpus_,
                                                           python_, nccl_settings_);
}

void HealthWatch::watch_drains(const Launcher& scheduler) {
  while (!ending_) {
    std::set<std::string> names;
    {
      const std::lock_guard lock(known_->mutex);
      for (const actor::Host& host : known_->hosts)
        if (!host.is_gone()) names.insert(host.name());
    }
    if (const auto nodes = scheduler.drained_nodes(names)) {
      const std::lock_guard lock(known_->mutex);
      auto before = std::exchange(known_->drained, {});
      for (const auto& [name, reason] : *nodes) {
        known_->drained[name] = reason;
        known_->flagged.insert(name);
        if (before[name] != reason)
          known_->events.sick(name, scheduler.name() + " drains it: " + reason, true);
        before.erase(name);
      }
      for (const std::uint64_t number : known_->examined)
        if (before.contains(known_->hosts[number].name())) examine(number);
    }
    queue_.run_until(now() + drain_interval);
  }
}

}  // namespace teson::hosts
