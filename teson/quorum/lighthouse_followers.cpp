// How LighthouseState treats processes that catch up before they enter.

#include <algorithm>
#include <utility>

#include <fmt/format.h>

#include "teson/quorum/lighthouse_state.h"

namespace teson::quorum {
namespace {

/// More donors would only add connections, since the follower's own link is the limit.
constexpr std::size_t donors_max = 8;

}  // namespace

void LighthouseState::handle(Link link, const Enter&) {
  if (Peer* peer = peer_at(link)) peer->hello.follows = false;
}

void LighthouseState::handle(Link link, const Notice& notice) {
  const Peer* peer = peer_at(link);
  if (peer == nullptr) return;
  Event event = event_of(EventKind::trouble, *peer);
  event.text = fmt::format("replica {} {}", peer->hello.id.replica, notice.text);
  push(std::move(event));
}

bool LighthouseState::is_following(const Peer& peer) const {
  if (!peer.hello.follows || peer.member || stage_ != Stage::running) return false;
  // A checkpoint of the members' very step leaves nothing to copy.
  return !peer.beat.has_state || std::ranges::none_of(peers_, [&](const auto& entry) {
    const Peer& other = entry.second;
    return other.member && other.level && other.link != 0 && other.beat.step == peer.beat.step;
  });
}

// Followers that shared one donor's link might all stay behind. So there are at most as many as
// members, and the others wait their turn.
void LighthouseState::tell_donors() {
  if (stage_ != Stage::running || round_) return;
  std::vector<Peer*> followers;
  for (auto& [instance, peer] : peers_) {
    if (peer.link != 0 && is_following(peer) && !replica_is_held(peer)) followers.push_back(&peer);
  }
  if (followers.empty()) return;
  std::vector<const Member*> level;
  bool is_any_connected = false;
  for (const Member& member : record_->members) {
    const auto peer = peers_.find(member.id.instance);
    if (peer == peers_.end() || !peer->second.level) continue;
    level.push_back(&member);
    is_any_connected |= peer->second.link != 0;
  }
  if (!is_any_connected) return;
  std::ranges::sort(followers, {}, &Peer::order);
  for (std::size_t turn = 0; turn < followers.size(); ++turn) {
    Peer& follower = *followers[turn];
    if (turn >= level.size() && follower.donors.empty()) continue;
    // Its neighbours by replica number, which change little from epoch to epoch.
    const auto first = static_cast<std::size_t>(std::ranges::count_if(
        level, [&](const Member* m) { return m->id.replica < follower.hello.id.replica; }));
    Donors donors{.incarnation = record_->incarnation, .members = {}};
    std::vector<std::uint64_t> instances;
    for (std::size_t i = 0; i < std::min(level.size(), donors_max); ++i) {
      const Member& member = *level[(first + i) % level.size()];
      donors.members.emplace_back().id = member.id;
      donors.members.back().data_address = member.data_address;
      instances.push_back(member.id.instance);
    }
    if (follower.donors.empty()) follower.progress_at = now_;
    if (std::exchange(follower.donors, instances) != instances)
      send(follower.link, std::move(donors));
  }
}

// Nobody waits for a follower, so the members' rule would never find that it hangs.
void LighthouseState::watch_followers() {
  const Duration patience = patience_.short_wait(Phase::idle);
  std::vector<std::uint64_t> hanging;
  for (const auto& [instance, peer] : peers_) {
    if (!peer.donors.empty() && is_following(peer) && now_ - peer.progress_at > patience)
      hanging.push_back(instance);
  }
  for (const std::uint64_t instance : hanging) {
    expel(instance, Cause::hang,
          fmt::format("no progress for {:.1f} s while it was catching up ({})",
                      to_seconds(patience), timeout_advice));
  }
}

}  // namespace teson::quorum
