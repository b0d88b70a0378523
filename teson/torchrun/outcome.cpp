#include "teson/torchrun/outcome.h"

#include <algorithm>
#include <ranges>
#include <set>
#include <string_view>
#include <vector>

#include <fmt/format.h>

#include "teson/base/lines.h"
#include "teson/controller/control/group_restarts.h"

namespace teson::cluster::torchrun {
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

// The name of the failure, and the frames of its traceback.
std::string place_of(const RankFailure& failure) {
  std::string place(name_of(failure));
  for (std::string_view rest = failure.traceback; !rest.empty();)
    if (const auto line = take_line(rest); line.starts_with("  File ")) place += line;
  return place;
}

// Whether the failure has a traceback or an exit code of the script's, by which it is recognized.
bool has_place(const EndedAttempt& attempt) {
  if (!attempt.failure || is_victim(*attempt.failure)) return false;
  return !attempt.failure->traceback.empty() || attempt.failure->is_scripts_status;
}

// Whether a rank was killed, has crashed or hung, or has lost a collective. Usually a machine is at
// fault, so such a failure counts as the script's only if it recurs. An exit code that is not
// `is_scripts_status` may ask for a restart.
bool may_be_accident(const EndedAttempt& attempt) {
  if (!attempt.failure || has_place(attempt)) return false;
  return attempt.failure->kind != RankFailure::Kind::exit_code;
}

// The attempts that have failed just after a save, newest first. A restart skips what has failed.
std::vector<EndedAttempt> failed_behind_saves(Attempts attempts) {
  std::vector<EndedAttempt> found;
  std::int64_t resumed_at = attempts.back().saved_step;
  for (const EndedAttempt& each : std::views::reverse(attempts)) {
    if (!has_made_steps(each)) continue;
    if (each.failure && resumed_at >= each.last_step) found.push_back(each);
    resumed_at = each.first_step;
  }
  return found;
}

// Returns an attempt in which the script has failed behind a save, if none has passed a save since.
std::optional<EndedAttempt> unresolved_failure(Attempts attempts) {
  std::int64_t passed_from = 0;
  for (const EndedAttempt& each : attempts)
    if (each.has_passed_save) passed_from = each.last_step;
  std::set<std::string_view> accidents;
  const auto skipped = failed_behind_saves(attempts);
  for (const EndedAttempt& each : skipped) {
    if (each.last_step < passed_from || each.is_past_stage) break;
    const bool recurs = may_be_accident(each) && !accidents.insert(name_of(*each.failure)).second;
    if (recurs || is_own_failure(*each.failure)) return each;
  }
  return std::nullopt;
}

// A script that resumes without any work left has not run what followed its last checkpoint.
Outcome after_success(Attempts attempts) {
  const auto newest_first = std::views::reverse(attempts);
  const auto trained = std::ranges::find_if(newest_first, has_made_steps);
  if (trained == newest_first.begin() || trained == newest_first.end())
    return {Outcome::Kind::completed};
  const std::string ending = "the restart has ended without a step, but an earlier attempt ";
  const bool was_run_again = trained->is_past_stage && attempts.back().is_past_stage;
  const bool has_failed = trained->failure && is_own_failure(*trained->failure) && !was_run_again;
  if (const auto failed = has_failed ? *trained : unresolved_failure(attempts)) {
    return {Outcome::Kind::failed,
            fmt::format("{}failed after step {} with {}. The restart may have skipped what failed, "
                        "so fix that error",
                        ending, failed->last_step, failed->failure->cause)};
  }
  if (trained->last_step > attempts.back().saved_step) {
    return {Outcome::Kind::failed,
            fmt::format("{}had trained up to step {} without saving it. Make the script resume "
                        "when its output exists, or name the arguments for that with --resume",
                        ending, trained->last_step)};
  }
  return {Outcome::Kind::completed};
}

// How many times in a row the script has failed behind a save at the last attempt's place, so that
// the restart has skipped the code that failed.
int count_skipped_failures(Attempts attempts) {
  const EndedAttempt& last = attempts.back();
  if (!has_place(last) || !has_made_steps(last)) return 0;
  int count = 0;
  std::int64_t resumed_at = last.saved_step;
  for (const EndedAttempt& each : std::views::reverse(attempts)) {
    if (!has_made_steps(each)) continue;
    if (has_place(each)) {
      if (resumed_at < each.last_step || place_of(*each.failure) != place_of(*last.failure)) break;
      ++count;
    }
    resumed_at = each.first_step;
  }
  return count;
}

// Whether the last attempt's accident has struck behind three saves at even intervals. The interval
// matters, since some scripts save after any failure.
bool is_periodic_accident(Attempts attempts) {
  const EndedAttempt& last = attempts.back();
  if (!may_be_accident(last)) return false;
  std::vector<std::int64_t> steps;
  for (const EndedAttempt& each : failed_behind_saves(attempts))
    if (name_of(*each.failure) == name_of(*last.failure)) steps.push_back(each.last_step);
  return has_made_steps(last) && steps.size() >= tries_alike_max && steps[0] == last.last_step &&
         steps[0] - steps[1] == steps[1] - steps[2];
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
  const bool is_hopeless =
      failures >= GroupRestarts::kills_max || (!is_kill(*last.failure) && alike >= tries_alike_max);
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
  // If the code has worked after another save, two failures may be chance.
  if (count_skipped_failures(attempts) >= (last.has_passed_save ? tries_alike_max : 2) ||
      is_periodic_accident(attempts))
    return {Outcome::Kind::failed,
            "the script has failed here after an earlier save too, and each restart skips the "
            "code that fails, so the run ends"};
  if (const auto failures = hopeless_streak(attempts))
    return {Outcome::Kind::failed,
            fmt::format("{} attempts failed without a new step that we could see, so the run ends",
                        *failures)};
  return {Outcome::Kind::restarts};
}

}  // namespace teson::cluster::torchrun
