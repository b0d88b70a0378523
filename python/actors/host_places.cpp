#include "python/actors/host_places.h"

#include <algorithm>

#include <fmt/format.h>

namespace teson::python {
namespace {

// Agents look for a program every second. One that comes later than this becomes a spare itself.
constexpr Duration absence_max = std::chrono::seconds(10);

}  // namespace

void HostPlaces::add(HostAgent agent, std::optional<std::size_t> rank) {
  auto added = std::make_shared<HostAgent>(std::move(agent));
  const auto is_free = [](const Place& place) {
    return !place.agent || place.agent->host.is_gone();
  };
  if (rank && !first_rank_joined_) first_rank_joined_ = now();
  if (rank && *rank < places_.size() && is_free(places_[*rank])) {
    places_[*rank] = {std::move(added)};
  } else if (!rank && !is_complete()) {
    for (Place& place : places_)
      if (is_free(place)) place = {};
    *std::ranges::find_if(places_, is_free) = {std::move(added)};
  } else {
    say_(fmt::format("host '{}' has joined as a spare", added->host.name()));
    spares_.push_back(std::move(added));
  }
}

bool HostPlaces::is_complete() const {
  return std::ranges::all_of(places_, [](const Place& place) { return place.agent != nullptr; });
}

void HostPlaces::replace_absent() {
  if (!first_rank_joined_ || now() < *first_rank_joined_ + absence_max) return;
  std::erase_if(spares_, [](const auto& spare) { return spare->host.is_gone(); });
  for (std::size_t index = 0; index < places_.size() && !spares_.empty(); ++index) {
    if (places_[index].agent) continue;
    say_(fmt::format("host '{}' replaces host {}, which has not joined",
                     spares_.front()->host.name(), index));
    places_[index] = {spares_.front()};
    spares_.erase(spares_.begin());
  }
}

bool HostPlaces::awaits_spares() const {
  if (!first_rank_joined_ || now() >= *first_rank_joined_ + absence_max) return false;
  const auto unhealthy = std::ranges::count_if(places_, [&](const Place& place) {
    return place.agent && unhealthy_.contains(place.agent->host.name());
  });
  return unhealthy > std::ssize(spares_);
}

bool HostPlaces::has_index(const std::string& name) const {
  const auto is_named = [&](const auto& agent) { return agent && agent->host.name() == name; };
  return std::ranges::any_of(places_, is_named, &Place::agent) ||
         std::ranges::any_of(lent_, is_named);
}

std::optional<std::size_t> HostPlaces::lend_spare() {
  const auto found = std::ranges::find_if(spares_, [&](const auto& spare) {
    const std::string name = spare->host.name();
    return !spare->host.is_gone() && !under_check_.contains(name) && !unhealthy_.contains(name) &&
           !has_index(name);
  });
  if (found == spares_.end()) return std::nullopt;
  lent_.push_back(*found);
  spares_.erase(found);
  return places_.size() + lent_.size() - 1;
}

void HostPlaces::take_back(std::size_t index) {
  if (auto agent = std::exchange(lent_.at(index - places_.size()), nullptr))
    spares_.push_back(std::move(agent));
}

void HostPlaces::replace_if_needed(std::size_t index) {
  const actor::Host old = places_[index].agent->host;
  const bool is_under_check = under_check_.contains(old.name());
  if (!old.is_gone() && !unhealthy_.contains(old.name()) && !is_under_check) return;
  std::erase_if(spares_, [](const auto& spare) { return spare->host.is_gone(); });
  std::ranges::stable_partition(
      spares_, [&](const auto& spare) { return !unhealthy_.contains(spare->host.name()); });
  const auto found = std::ranges::find_if(spares_, [&](const auto& spare) {
    const std::string name = spare->host.name();
    if (under_check_.contains(name) || (unhealthy_.contains(name) && !old.is_gone())) return false;
    // A second agent of a machine that has another index would share that machine's GPUs.
    return name == old.name() || !has_index(name);
  });
  if (found == spares_.end()) return;
  say_(fmt::format("host '{}' replaces '{}' as host {}", (*found)->host.name(), old.name(), index));
  // An unhealthy host does not become a spare, since older procs may still use its GPUs.
  const Place left = std::exchange(places_[index], {*found});
  spares_.erase(found);
  if (is_under_check) spares_.push_back(left.agent);
}

Result<HostPlaces::Agents> HostPlaces::choose(const actor::Region& region, bool may_share) {
  if (!is_complete()) return Agents();
  if (const std::size_t index = region.rank_at(0); index >= places_.size()) {
    const auto& agent = lent_.at(index - places_.size());
    if (agent && !agent->host.is_gone()) return Agents{agent};
    return fail(ErrorKind::failed, "the spare host is lost");
  }
  Agents chosen;
  Agents living;
  std::vector<std::size_t> lost;
  bool must_wait = false;
  for (std::size_t rank = 0; rank < region.ranks(); ++rank) {
    const std::size_t index = region.rank_at(rank);
    Place& place = places_.at(index);
    replace_if_needed(index);
    chosen.push_back(place.agent);
    must_wait |= under_check_.contains(place.agent->host.name());
    if (!place.agent->host.is_gone()) {
      living.push_back(place.agent);
      continue;
    }
    if (!place.waits_until) {
      place.waits_until = now() + from_seconds(policy_.timeout_s);
      say_(fmt::format("host '{}' is lost; waiting up to {:g} s for a spare (--spare-timeout)",
                       place.agent->host.name(), policy_.timeout_s));
    }
    must_wait |= now() < *place.waits_until;
    lost.push_back(rank);
  }
  if (must_wait) return Agents();
  std::size_t turn = 0;
  for (const std::size_t rank : lost) {
    const std::string problem =
        fmt::format("host '{}' is lost, and no spare has joined", chosen[rank]->host.name());
    if (!may_share || !policy_.may_share || living.empty())
      return fail(ErrorKind::failed, "{}; {}, or raise --spare-timeout", problem, policy_.advice);
    chosen[rank] = living[turn++ % living.size()];
    say_(
        fmt::format("warning: {}, so its ranks start on '{}' and share that host's GPUs and "
                    "memory; --without-spare=fail raises an error instead",
                    problem, chosen[rank]->host.name()));
  }
  return chosen;
}

}  // namespace teson::python
