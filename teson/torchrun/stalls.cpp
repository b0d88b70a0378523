#include "teson/torchrun/stalls.h"

#include <algorithm>
#include <unordered_map>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/controller/telemetry/stack_groups.h"

namespace teson::torchrun {
namespace {

constexpr int ranks_per_tick = 1024;
constexpr int ticks_while_well = 4;
constexpr int suspect_polls = 4;
constexpr int hang_ticks = 40;
// Before the first step, and without a suspect, ranks are most often loading or compiling.
constexpr int quiet_ticks = 600;
constexpr int resting_hang_ticks = 60;
constexpr int window_polls_min = 40;
constexpr std::size_t window_steps_min = 10;
constexpr double straggler_share = 0.3;

std::set<int> holding_up(const std::map<int, Collectives>& answers) {
  std::unordered_map<std::string_view, std::set<std::uint64_t>> counts;
  for (const auto& [rank, answer] : answers) {
    for (const auto& [group, count] : answer.issued)
      counts[group].insert(count);
  }
  std::set<int> late;
  for (const auto& [rank, answer] : answers) {
    bool lags = false, leads = false;
    for (const auto& [group, count] : answer.issued) {
      const auto& all = counts[group];
      lags |= count < *all.rbegin();
      leads |= count > *all.begin();
    }
    if (lags && !leads) late.insert(rank);
  }
  return late;
}

bool are_stuck(const std::map<int, Collectives>& answers) {
  std::set<Collectives::Stuck> places;
  for (const auto& [rank, answer] : answers)
    places.insert(answer.stuck);
  return places.contains(Collectives::Stuck::in_pass) && !places.contains(Collectives::Stuck::no);
}

}  // namespace

Collectives Collectives::read(JsonFields& fields) {
  Collectives answer{.total = fields.whole<std::uint64_t>("total"),
                     .stuck = Stuck{fields.whole<std::uint8_t>("stuck")}};
  for (const auto& each : fields.object("issued").items())
    if (each.value().is_number_unsigned())
      answer.issued[each.key()] = each.value().get<std::uint64_t>();
  return answer;
}

bool Stalls::tick() {
  return ++ticks_ >= std::ssize(ranks_) / ranks_per_tick + (is_well_ ? ticks_while_well : 1);
}

std::set<int> Stalls::lasting_suspects() const {
  return stalled() >= lasting_min ? suspects_ : std::set<int>();
}

void Stalls::on_exit(int rank) {
  ranks_.erase(rank);
  answers_.erase(rank);
}

std::optional<std::string> Stalls::judge(std::int64_t steps) {
  const auto answers = std::exchange(answers_, {});
  bool has_moved = std::exchange(steps_, steps) != steps;
  for (const auto& [rank, answer] : answers)
    has_moved |= std::exchange(ranks_[rank].total, answer.total) < answer.total;
  std::set<int> silent;
  for (auto& [number, rank] : ranks_) {
    rank.silent_polls = answers.contains(number) ? 0 : rank.silent_polls + 1;
    if (rank.silent_polls >= suspect_polls) silent.insert(number);
  }
  const std::set<int> late = holding_up(answers);
  const int ticks = std::exchange(ticks_, 0);
  is_well_ = has_moved && late.empty();
  // A rank is also silent while it holds the GIL, as for a slow read or save.
  const bool are_silent_ones_idle = std::ranges::includes(std::exchange(blocked_, {}), silent);
  if (!has_moved && are_stuck(answers)) {
    if (are_silent_ones_idle) stuck_ticks_ += ticks;
  } else if (has_moved || !answers.empty()) {
    longest_stuck_ = std::max(longest_stuck_, stuck());
    stuck_ticks_ = 0;
  }
  idle_ticks_ += ticks;
  rest_ticks_ = is_resting_ && steps == 0 && !has_moved ? rest_ticks_ + ticks : 0;
  if (has_moved || (ranks_.empty() && rest_ticks_ == 0)) {
    if (std::exchange(has_reported_, false)) harmless_ticks_[suspects_] = idle_ticks_;
    idle_ticks_ = 0;
    suspects_.clear();
  } else if (idle_ticks_ >= suspect_polls) {
    suspects_ = silent.empty() ? late : silent;
  }
  int limit = steps == 0 || suspects_.empty() ? quiet_ticks : hang_ticks;
  if (rest_ticks_ >= resting_hang_ticks) limit = resting_hang_ticks;
  if (harmless_ticks_.contains(suspects_)) limit = std::max(limit, 2 * harmless_ticks_[suspects_]);
  if (idle_ticks_ < limit || std::exchange(has_reported_, true))
    return steps > 0 ? find_straggler(late) : std::nullopt;
  const char* const no_suspect = rest_ticks_ > 0 ? "all ranks are idle before their first step"
                                                 : "no rank is behind the others";
  const std::string who = suspects_.empty() ? no_suspect
                          : silent.empty()
                              ? "the others wait for " + controller::name_ranks(suspects_)
                              : "there is no answer from " + controller::name_ranks(suspects_);
  return fmt::format("possible hang: no step or collective for {:.0f} s, and {}",
                     to_seconds(stalled()), who);
}

// One long evaluation makes no straggler: the rank must be late in many steps.
std::optional<std::string> Stalls::find_straggler(const std::set<int>& late) {
  for (const int rank : late) {
    ++ranks_[rank].late_polls;
    ranks_[rank].late_steps.insert(steps_);
  }
  window_steps_.insert(steps_);
  if (++window_polls_ < window_polls_min || window_steps_.size() < window_steps_min)
    return std::nullopt;
  const double polls = std::exchange(window_polls_, 0);
  const auto steps = static_cast<double>(std::exchange(window_steps_, {}).size());
  std::set<int> stragglers;
  double worst = 0;
  for (auto& [number, rank] : ranks_) {
    const double of_time = std::exchange(rank.late_polls, 0) / polls;
    const double of_steps = static_cast<double>(std::exchange(rank.late_steps, {}).size()) / steps;
    if (std::min(of_time, of_steps) < straggler_share || std::exchange(rank.is_named, true))
      continue;
    stragglers.insert(number);
    worst = std::max(worst, of_time);
  }
  if (stragglers.empty()) return std::nullopt;
  return fmt::format("straggler: the others wait for {} about {:.0f}% of the time",
                     controller::name_ranks(stragglers), 100 * worst);
}

}  // namespace teson::torchrun
