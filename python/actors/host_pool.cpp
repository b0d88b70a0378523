#include "python/actors/host_pool.h"

#include <mutex>
#include <utility>

#include <fmt/format.h>

namespace teson::python {

HostPool::HostPool(actor::System& system, Options options)
    : options_(std::move(options)), places_(options_.count, options_.policy, options_.say) {
  if (options_.health == hosts::HealthMode::ignore) return;
  hosts::HealthWatch::Events events = health_events();
  if (!options_.deep_check.command.empty()) {
    const auto failed = [sick = events.sick](const std::string& name, const std::string& evidence) {
      sick(name, evidence, /*is_order=*/false);
    };
    deep_checks_ = std::make_shared<hosts::DeepCheckCoordinator>(
        system, options_.deep_check, static_cast<int>(options_.count + options_.spares.value_or(0)),
        hosts::DeepCheckCoordinator::Events{events.say, failed, events.recovered});
    events = hosts::with_deep_check(std::move(events), deep_checks_);
  }
  health_ = std::make_shared<hosts::HealthWatch>(
      system, options_.run_folder.string(), options_.gpus_per_node, options_.python,
      options_.scheduler, std::vector<std::string>(), std::move(events));
}

hosts::HealthWatch::Events HostPool::health_events() {
  const auto sick = [this](const std::string& name, const std::string& reason, bool is_order) {
    const std::lock_guard lock(mutex_);
    options_.say(fmt::format("host '{}' is unhealthy: {}", name, reason));
    if (options_.health == hosts::HealthMode::act || is_order) places_.set_unhealthy(name);
  };
  const auto recovered = [this](const std::string& name) {
    const std::lock_guard lock(mutex_);
    places_.set_healthy(name);
  };
  return {std::bind_front(&HostPool::admit, this), sick, std::bind_front(&HostPool::reject, this),
          options_.say, recovered};
}

void HostPool::add(const actor::Host& host, std::optional<std::size_t> rank) {
  std::unique_lock lock(mutex_);
  if (rank) ranked_.insert_or_assign(host.name(), Ranked{host, *rank});
  const auto health = health_;
  lock.unlock();
  if (health) return health->add(host);
  admit(host);
}

void HostPool::admit(const actor::Host& host) {
  const auto files = host.spawn<hosts::HostFiles>("teson.files");
  const auto made = hosts::FarFiles(files).make_folder(options_.spool_folder);
  const std::lock_guard lock(mutex_);
  if (made) {
    host.use();
    const auto known = ranked_.find(host.name());
    places_.add({host, files},
                known != ranked_.end() ? std::optional(known->second.rank) : std::nullopt);
  } else if (!host.is_gone()) {
    error_ = made.error().in(
        fmt::format("host '{}' needs the run folder (TESON_ACTOR_DIR)", host.name()));
    if (places_.is_complete()) options_.say(error_->message);
  }
}

void HostPool::reject(const actor::Host& host, const std::string& reason) {
  const auto problem = fmt::format("host '{}' failed the admission check: {}", host.name(), reason);
  options_.say(problem);
  if (options_.health != hosts::HealthMode::act) return admit(host);
  const std::lock_guard lock(mutex_);
  rejected_.insert(host.name());
  if (options_.spares && rejected_.size() > *options_.spares) {
    error_ = Error{ErrorKind::failed, fmt::format("{}; too few hosts are left, so {}", problem,
                                                  options_.policy.advice)};
  }
}

void HostPool::give_up(Error error) {
  const std::lock_guard lock(mutex_);
  error_ = std::move(error);
}

void HostPool::stop_watching() {
  std::unique_lock lock(mutex_);
  const auto deep_checks = std::move(deep_checks_);
  const auto health = std::move(health_);
  // Their destructors wait for their events, which take the lock.
  lock.unlock();
}

Result<bool> HostPool::is_complete() {
  const std::lock_guard lock(mutex_);
  places_.replace_absent();
  if (places_.is_complete()) return options_.spares == 0 || !places_.awaits_spares();
  if (error_) return Failure(*error_);
  return false;
}

std::vector<std::size_t> HostPool::present_ranks() {
  const std::lock_guard lock(mutex_);
  std::vector<std::size_t> ranks;
  for (const auto& [name, each] : ranked_)
    if (!each.host.is_gone() && !rejected_.contains(name)) ranks.push_back(each.rank);
  return ranks;
}

void HostPool::suspect(const actor::Host& host) {
  const std::lock_guard lock(mutex_);
  const auto last = rechecked_.find(host.name());
  const bool is_repeat =
      last != rechecked_.end() && now() < last->second + hosts::deep_recheck_interval;
  if (deep_checks_ && !is_repeat) suspects_.insert_or_assign(host.name(), host);
}

void HostPool::check_suspects(const std::set<std::string>& occupied) {
  for (const auto& [name, host] : std::map(suspects_)) {
    if (occupied.contains(name)) continue;
    suspects_.erase(name);
    if (host.is_gone()) continue;
    rechecked_[name] = now();
    places_.begin_check(name);
    options_.say(fmt::format("a failure began on host '{}', so it runs the deep check", name));
    deep_checks_->check(host, [this, checked = name] {
      const std::lock_guard lock(mutex_);
      places_.end_check(checked);
    });
  }
}

Result<HostPlaces::Agents> HostPool::choose(const actor::Region& region, bool may_share,
                                            const std::set<std::string>& occupied) {
  const std::lock_guard lock(mutex_);
  if (deep_checks_) check_suspects(occupied);
  return places_.choose(region, may_share);
}

std::optional<std::size_t> HostPool::lend_spare() {
  const std::lock_guard lock(mutex_);
  return places_.lend_spare();
}

void HostPool::take_back(std::size_t index) {
  const std::lock_guard lock(mutex_);
  places_.take_back(index);
}

}  // namespace teson::python
