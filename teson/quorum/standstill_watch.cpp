#include "teson/quorum/standstill_watch.h"

#include <algorithm>

#include <fmt/format.h>

namespace teson::quorum {

StandstillWatch::Finding StandstillWatch::look(std::span<const ScriptWatch::Watched> members,
                                               const Patience& patience, Instant now) {
  if (members.empty()) return {};
  std::int64_t step = 0;
  Instant since{};
  for (const ScriptWatch::Watched& member : members) {
    step = std::max(step, member.beat.step);
    since = std::max(since, member.progress_at);
  }
  const bool is_repeated = step == step_;
  const Duration limit = std::max(patience.short_wait(Phase::waiting_for_peers),
                                  is_repeated ? next_limit_ : Duration());
  if (now - since <= limit) return {};
  step_ = step;
  next_limit_ = std::min(2 * limit, patience.long_wait(step));
  if (!is_repeated) return {.ends_epoch = true, .warning = std::nullopt};
  Event warning;
  warning.text = fmt::format(
      "the replicas have again waited for each other in step {}, for {:.0f} s without progress. "
      "They reconnect, and then get {:.0f} s; check the network between them",
      step + 1, to_seconds(now - since), to_seconds(next_limit_));
  return {.ends_epoch = true, .warning = warning};
}

}  // namespace teson::quorum
