// What LighthouseState sees by the clock: absence, silence, hangs.

#include <algorithm>
#include <map>
#include <set>
#include <utility>

#include <fmt/format.h>

#include "teson/quorum/lighthouse_state.h"

namespace teson::quorum {

// The other one must have been heard well within the limit, or two that fall silent together would
// vouch for each other.
bool LighthouseState::has_other_copy(const Peer& peer) const {
  return !peer.member || !peer.level || std::ranges::any_of(peers_, [&](const auto& entry) {
    const Peer& other = entry.second;
    return &other != &peer && other.member && other.level && other.link != 0 &&
           now_ - other.heard_at <= rules_.bounds.answer();
  });
}

// Whether the long wait for `peer` goes on. People are told once it has lasted a while.
bool LighthouseState::waits_long(Peer& peer, Instant since, std::string_view what) {
  const Duration limit = patience_.long_wait(peer.beat.step);
  if (now_ - since > limit) return false;
  if (peer.order != 0 && now_ - since > patience_.short_wait(Phase::idle) &&
      std::exchange(peer.announced_stall, since) != since) {
    Event event = event_of(EventKind::trouble, peer);
    event.text = fmt::format(
        "replica {} has {} for {:.0f} s in phase {} of step {}; no other can take its place, so it "
        "gets {:.0f} s ({})",
        peer.hello.id.replica, what, to_seconds(now_ - since), to_string(peer.beat.phase),
        peer.beat.step + 1, to_seconds(limit), timeout_advice);
    push(std::move(event));
  }
  return true;
}

// Without proof of its death, the last copy of the state is given up only after the long wait.
bool LighthouseState::expel_if_replaceable(std::uint64_t instance, Cause cause,
                                           const std::string& text) {
  Peer& peer = peers_.at(instance);
  const Instant since = cause == Cause::no_status ? round_->began : peer.heard_at;
  if (!has_other_copy(peer) && waits_long(peer, since, "not answered")) {
    peer.spared_at = now_;
    return false;
  }
  // When all were away, the first to return does not get the others expelled.
  if (has_other_copy(peer) && now_ - peer.spared_at < rules_.bounds.silent()) return false;
  expel(instance, cause, text);
  return true;
}

void LighthouseState::watch_links() {
  std::vector<std::pair<std::uint64_t, Cause>> lost;
  for (const auto& [instance, peer] : peers_) {
    if (peer.link != 0 && now_ - peer.heard_at > rules_.bounds.silent())
      lost.emplace_back(instance, Cause::silent);
    if (peer.link == 0 && now_ > peer.return_by) lost.emplace_back(instance, Cause::link_lost);
  }
  for (const auto& [instance, cause] : lost) {
    expel_if_replaceable(
        instance, cause,
        cause == Cause::silent
            ? fmt::format("nothing heard for {:.1f} s ({})",
                          to_seconds(now_ - peers_.at(instance).heard_at), timeout_advice)
            : "its connection ended and it did not come back");
  }
}

void LighthouseState::watch_round() {
  if (!round_ || round_->is_persisting || now_ <= round_->answer_by) return;
  std::vector<std::uint64_t> missing;
  for (const std::uint64_t instance : round_->proposed) {
    if (!round_->answers.contains(instance) && peers_.at(instance).link != 0)
      missing.push_back(instance);
  }
  for (const std::uint64_t instance : missing) {
    expel_if_replaceable(
        instance, Cause::no_status,
        fmt::format("no answer to the FENCE of epoch {} in {:.1f} s ({})",
                    epoch_text(round_->epoch), to_seconds(now_ - round_->began), timeout_advice));
  }
}

void LighthouseState::watch_reports() {
  if (!unreachable_since_ || round_ || stage_ != Stage::running ||
      now_ - *unreachable_since_ < rules_.bounds.reconnect()) {
    return;
  }
  if (unreachable_rounds_ > 0 && trouble_step_ == record_->base_step) return expel_unreachable();
  ++unreachable_rounds_;
  trouble_step_ = record_->base_step;
  want_round("a data connection broke; its ends are alive and shall connect again");
}

void LighthouseState::expel_unreachable() {
  std::map<std::uint64_t, int> reports;
  for (const auto& [reporter, peer] : unreachable_) {
    ++reports[reporter];
    ++reports[peer];
  }
  std::uint64_t worst = 0;
  for (const auto& [instance, count] : reports) {
    if (!peers_.contains(instance) || !has_other_copy(peers_.at(instance))) continue;
    if (worst == 0 || count > reports[worst] ||
        (count == reports[worst] && rank_of(*record_, instance) > rank_of(*record_, worst))) {
      worst = instance;
    }
  }
  unreachable_.clear();
  unreachable_since_.reset();
  if (worst != 0)
    expel(worst, Cause::unreachable, "its data connections broke again in the same step");
}

void LighthouseState::watch_finished() {
  if (finished_.empty() || round_ || stage_ != Stage::running) return;
  for (const auto& [instance, peer] : peers_) {
    if (peer.member && peer.link != 0 && peer.beat.phase == Phase::waiting_for_peers &&
        now_ - peer.progress_at > rules_.bounds.reconnect()) {
      return want_round("a member waits for one that has left");
    }
  }
}

void LighthouseState::watch_progress() {
  if (stage_ != Stage::running || round_ || wanted_) return;
  const auto stands_still = [this](std::uint64_t instance, int times) {
    const Peer& peer = peers_.at(instance);
    return now_ - peer.progress_at > times * patience_.short_wait(peer.beat.phase);
  };
  std::vector<std::uint64_t> suspects;
  std::vector<std::uint64_t> waiting;
  std::vector<ScriptWatch::Watched> members;
  for (const auto& [instance, peer] : peers_) {
    if (!peer.member) continue;
    if (peer.link == 0) return;
    (peer.beat.phase == Phase::waiting_for_peers ? waiting : suspects).push_back(instance);
    members.push_back({peer.hello.id, peer.beat, peer.level, peer.progress_at, peer.heard_at});
  }
  if (const auto late = script_watch_.look(members, patience_, now_)) {
    if (late->kind == EventKind::expelled) return expel(late->id.instance, Cause::hang, late->text);
    push(*late);
  }
  if (suspects.empty()) {
    const auto [ends_epoch, warning] = standstill_watch_.look(members, patience_, now_);
    if (warning) push(*warning);
    if (ends_epoch) want_round("all members wait for each other");
    return;
  }
  // With several suspects each could be waiting for another in a way it does not say: so more
  // patience.
  const int times = suspects.size() == 1 ? 1 : 3;
  if (!std::all_of(suspects.begin(), suspects.end(),
                   [&](std::uint64_t i) { return stands_still(i, times); }))
    return;
  const std::uint64_t worst =
      *std::min_element(suspects.begin(), suspects.end(), [&](std::uint64_t a, std::uint64_t b) {
        return peers_.at(a).progress_at < peers_.at(b).progress_at;
      });
  Peer& peer = peers_.at(worst);
  if (now_ - peer.heard_at > rules_.bounds.answer()) return;      // watch_links judges silence
  if (peer.beat.phase == Phase::idle && waiting.empty()) return;  // nobody has anything to do
  if (ScriptWatch::may_pause(peer.beat.phase, members, patience_, now_)) return;
  judge_stall(peer, suspects);
}

// Replacing a member helps only if another one has the state and is free to do its work.
void LighthouseState::judge_stall(Peer& worst, const std::vector<std::uint64_t>& suspects) {
  const std::uint64_t instance = worst.hello.id.instance;
  const bool is_any_free = std::ranges::any_of(peers_, [&](const auto& entry) {
    const Peer& other = entry.second;
    return &other != &worst && other.member && other.level &&
           (other.beat.phase == Phase::waiting_for_peers || other.beat.phase == Phase::idle);
  });
  const std::int64_t step = worst.beat.step;
  const bool is_replaceable =
      is_any_free && has_other_copy(worst) && !patience_.stands_in(instance, step);
  const bool needs_long_wait =
      worst.level && !is_replaceable && !patience_.has_waited(instance, step);
  if (needs_long_wait && waits_long(worst, worst.progress_at, "made no progress")) return;
  std::set<std::uint64_t> stalled;
  for (const std::uint64_t other : suspects) {
    if (!needs_long_wait || now_ - peers_.at(other).progress_at > (now_ - worst.progress_at) / 2)
      stalled.insert(other);
  }
  if (worst.level) patience_.on_hang(step, stalled, needs_long_wait);
  expel(instance, Cause::hang,
        fmt::format("no progress for {:.1f} s in phase {} of step {} ({})",
                    to_seconds(now_ - worst.progress_at), to_string(worst.beat.phase), step + 1,
                    timeout_advice));
}

}  // namespace teson::quorum
