#include "teson/torchrun/outcome.h"

#include <algorithm>
#include <ranges>
#include <string_view>

#include <fmt/format.h>

#include "teson/controller/control/group_restarts.h"

namespace teson::torchrun {
namespace {

using Attempts = std::span<const EndedAttempt>;

// The second try shows that the failure repeats, and the third is made on a spare if there is one.
constexpr int tries_alike_max = 3;

bool has_made_steps(const EndedAttempt& attempt) {
  return attempt.last_step > attempt.first_step;
}

// The exception's type, the signal or the exit code. A message may hold numbers that change.
std::string_view name_of(const RankFailure& failure) {
  return std::string_view(failure.cause).substr(0, failure.cause.find(':'));
}

// A script that resumes without any work left has not run what followed its last checkpoint.
Outcome after_success(Attempts attempts) {
  const auto newest_first = std::views::reverse(attempts);
  const auto trained = std::ranges::find_if(newest_first, has_made_steps);
  if (trained == newest_first.begin() || trained == newest_first.end())
    return {Outcome::Kind::completed};
  const std::string ending = "the restart has ended without a step, but an earlier attempt ";
  const bool was_run_again = trained->is_past_stage && attempts.back().is_past_stage;
  if (trained->failure && is_own_failure(*trained->failure) && !was_run_again) {
    return {Outcome::Kind::failed,
            fmt::format("{}failed after step {} with {}. The restart may have skipped what failed, "
                        "so fix that error",
                        ending, trained->last_step, trained->failure->cause)};
  }
  if (trained->last_step > attempts.back().saved_step) {
    return {Outcome::Kind::failed,
            fmt::format("{}had trained up to step {} without saving it. Make the script resume "
                        "when its output exists, or name the arguments for that with --resume",
                        ending, trained->last_step)};
  }
  return {Outcome::Kind::completed};
}

// Returns the number of failures since the last new step, if another attempt would fail too.
std::optional<int> hopeless_streak(Attempts attempts) {
  const EndedAttempt& last = attempts.back();
  int failures = 0;
  int alike = 0;
  for (const EndedAttempt& each : std::views::reverse(attempts)) {
    if (each.furthest_step != last.furthest_step) break;
    if (!each.failure || each.falls_back) continue;
    ++failures;
    if (name_of(*each.failure) == name_of(*last.failure)) ++alike;
    if (each.may_get_further) break;
  }
  const bool is_hopeless = failures >= controller::GroupRestarts::kills_max ||
                           (!is_kill(*last.failure) && alike >= tries_alike_max);
  return is_hopeless ? std::optional(failures) : std::nullopt;
}

}  // namespace

int count_failures(Attempts attempts) {
  const auto has_failed = [](const EndedAttempt& attempt) { return attempt.failure.has_value(); };
  return static_cast<int>(std::ranges::count_if(attempts, has_failed));
}

Outcome decide_outcome(Attempts attempts, int restarts_max) {
  const EndedAttempt& last = attempts.back();
  if (!last.failure) return after_success(attempts);
  if (count_failures(attempts) > restarts_max)
    return {Outcome::Kind::failed, fmt::format("--max-restarts {} is used up", restarts_max)};
  if (last.falls_back) return {Outcome::Kind::restarts};
  if (last.has_only_final_export && last.failure->kind == RankFailure::Kind::exception)
    return {Outcome::Kind::failed,
            "the script had exported its weights, and a restart would train from step 0 again"};
  if (const auto failures = hopeless_streak(attempts))
    return {Outcome::Kind::failed,
            fmt::format("{} attempts failed without a new step that we could see, so the run ends",
                        *failures)};
  return {Outcome::Kind::restarts};
}

}  // namespace teson::torchrun
