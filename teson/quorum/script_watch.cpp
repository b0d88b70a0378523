#include "teson/quorum/script_watch.h"

#include <algorithm>
#include <set>
#include <tuple>

#include <fmt/format.h>

namespace teson::quorum {
namespace {

constexpr int busy_doublings_max = 10;

bool waits_for_peers(const ScriptWatch::Watched& member) {
  return member.beat.phase == Phase::waiting_for_peers;
}

// Learners do not count, since they wait for the next step anyway.
const ScriptWatch::Watched* last_to_wait(std::span<const ScriptWatch::Watched> members) {
  const ScriptWatch::Watched* last = nullptr;
  for (const auto& member : members) {
    if (!member.has_state || !waits_for_peers(member)) continue;
    if (last == nullptr || member.progress_at > last->progress_at) last = &member;
  }
  return last;
}

}  // namespace

bool ScriptWatch::may_pause(Phase phase, std::span<const Watched> members, const Patience& patience,
                            Instant now) {
  if (!is_in_script(phase)) return false;
  const Watched* const last = last_to_wait(members);
  if (last == nullptr) return phase != Phase::item;
  return now - last->progress_at <= patience.short_wait(Phase::script);
}

std::optional<Event> ScriptWatch::look(std::span<const Watched> members, Patience& patience,
                                       Instant now) {
  const auto worst = std::ranges::min_element(members, {}, [](const Watched& member) {
    return std::tuple(waits_for_peers(member), !member.has_state, member.progress_at);
  });
  if (worst == members.end() || !is_in_script(worst->beat.phase)) return std::nullopt;
  const Watched* const last = last_to_wait(members);
  const Instant since = (last != nullptr ? *last : *worst).progress_at;
  if (now - since < 2 * bounds_.hang_floor || now - reported_at_ < bounds_.hang_floor / 2)
    return std::nullopt;
  reported_at_ = now;
  const std::int64_t step = worst->beat.step;
  Event event;
  event.id = worst->id;
  event.cause = Cause::hang;
  event.evidence_at_ns = since.time_since_epoch().count();
  event.text = fmt::format("replica {} has {} for {:.0f} s, in {} after step {}", event.id.replica,
                           last != nullptr ? "kept the others waiting" : "been idle",
                           to_seconds(now - since),
                           worst->beat.phase == Phase::item ? "an item" : "the script", step);
  if (last == nullptr || now - last->heard_at > bounds_.answer()) return event;
  event.members = {last->id};
  const bool is_overdue = now - since > patience.long_wait(step) * (1 << expulsions_);
  if (!is_overdue || patience.stands_in(event.id.instance, step)) return event;

  expulsions_ = std::min(expulsions_ + 1, busy_doublings_max);
  std::set<std::uint64_t> stalled;
  for (const Watched& member : members)
    if (!waits_for_peers(member)) stalled.insert(member.id.instance);
  if (worst->has_state) patience.on_hang(step, stalled, /*was_long_wait=*/false);
  event.kind = EventKind::expelled;
  event.text += fmt::format(" ({})", timeout_advice);
  return event;
}

}  // namespace teson::quorum
