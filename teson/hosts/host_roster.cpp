#include "teson/hosts/host_roster.h"

#include <chrono>
#include <mutex>
#include <utility>

namespace teson::hosts {
namespace {

// A lost agent may be restarted, or reconnect, within this time.
constexpr Duration return_max = std::chrono::seconds(30);

}  // namespace

void HostRoster::add(const actor::Host& host) {
  const std::lock_guard lock(mutex_);
  std::erase_if(entries_, [&host](const Entry& entry) {
    return entry.host.is_gone() && entry.host.name() == host.name();
  });
  entries_.push_back({host});
  // Where it is not known how many will come, more may follow this one.
  if (expected_ == 0) grows_until_ = now() + return_max;
}

void HostRoster::settle(const std::string& name, State state) {
  const std::lock_guard lock(mutex_);
  for (Entry& entry : entries_) {
    if (entry.state != State::checking || entry.host.is_gone() || entry.host.name() != name)
      continue;
    entry.state = state;
    return;
  }
}

HostCensus HostRoster::census(const std::function<bool(const std::string&)>& is_unhealthy) {
  const std::lock_guard lock(mutex_);
  HostCensus census{.expected = expected_};
  for (Entry& entry : entries_) {
    if (entry.state == State::rejected) ++census.rejected;
    if (entry.host.is_gone()) {
      if (!std::exchange(entry.is_lost, true)) grows_until_ = now() + return_max;
      continue;
    }
    const bool is_bad = entry.state == State::rejected || is_unhealthy(entry.host.name());
    if (is_bad) census.bad.insert(entry.host.name());
    if (entry.state == State::checking) census.may_grow = true;
    if (entry.state == State::admitted) ++census.admitted;
    if (entry.state == State::admitted && !is_bad) ++census.healthy;
  }
  census.may_grow |= now() < grows_until_ ||
                     (std::ssize(entries_) < std::max(expected_, 1) && now() < joins_until_);
  return census;
}

std::optional<actor::Host> HostRoster::find(const std::string& name) const {
  const std::lock_guard lock(mutex_);
  std::optional<actor::Host> found;
  for (const Entry& entry : entries_) {
    if (entry.state != State::rejected && entry.host.name() == name) found = entry.host;
  }
  return found;
}

std::optional<actor::Host> HostRoster::newest() const {
  const std::lock_guard lock(mutex_);
  for (auto entry = entries_.rbegin(); entry != entries_.rend(); ++entry) {
    if (entry->state == State::admitted && !entry->host.is_gone()) return entry->host;
  }
  return std::nullopt;
}

}  // namespace teson::hosts
