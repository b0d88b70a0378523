#include "teson/controller/control/group_restarts.h"

#include <algorithm>
#include <csignal>

#include <fmt/format.h>

#include "teson/controller/timeouts.h"
#include "teson/hosts/limits.h"

namespace teson::controller {
namespace {

/// The dynamic loader's exit code: the program or a library of it could not be loaded.
constexpr int not_loaded = 127;

actor::RestartPolicy run_policy(const job::Config& config) {
  return {.restarts_max = static_cast<std::size_t>(config.cluster.restarts_max),
          .window = std::chrono::seconds(config.cluster.restart_window_s),
          .backoff_first = Duration::zero(),
          .seed = config.train.seed};
}

/// After how many ends like this one the next would come alike; 0: that is not known.
int tries_max_of(const GroupEnd& end) {
  if (end.expelled && end.expelled != quorum::Cause::link_lost)
    return end.expelled == quorum::Cause::hang ? GroupRestarts::hangs_max : 0;
  const int signal = end.exit.signal;
  return signal == SIGTERM   ? 0
         : signal == SIGKILL ? GroupRestarts::kills_max
                             : GroupRestarts::tries_max;
}

/// Whether its machine has told how it ended: else that is lost, or cut off.
bool is_seen(const GroupEnd& end) {
  return end.exit.signal != 0 || end.exit.exit_code >= 0;
}

bool lost_donors(const GroupEnd& end) {
  return end.expelled == quorum::Cause::no_state;
}

/// Whether its machine may be to blame: nobody else ended it, and the machine is there.
bool is_its_own(const GroupEnd& end, const job::FailureLedger& failures) {
  return is_seen(end) && !lost_donors(end) && failures.tries_alike(end.replica) > 0 &&
         (end.trained ? tries_max_of(end) > 0 : !end.hung);
}

actor::RestartPolicy in_an_hour(std::size_t times) {
  return {.restarts_max = times, .window = std::chrono::hours(1)};
}

}  // namespace

actor::RestartPolicy crash_policy(std::size_t restarts_max) {
  return {.restarts_max = restarts_max,
          .window = std::chrono::minutes(10),
          .backoff_first = std::chrono::milliseconds(200),
          .backoff_max = std::chrono::seconds(5)};
}

GroupRestarts::GroupRestarts(const job::Config& config, int machines)
    : config_(config),
      all_(run_policy(config)),
      give_up_max_(std::max(1, machines / machines_for_each_given_up)) {}

void GroupRestarts::served(const job::ServiceReport& report) {
  if (report.is_idle || report.calls > furthest_call_) failures_.got_past();
  furthest_call_ = std::max(furthest_call_, report.calls);
}

GroupRestarts::Diagnosis GroupRestarts::diagnose_start(const GroupEnd& end) {
  // The others' deaths were counted, and its next life loads the checkpoint.
  if (lost_donors(end)) return {};
  if (end.is_hopeless) {
    return {.fails_alike = true,
            .may_be_host = true,
            .problem = fmt::format("replica {}: {}", end.replica, end.cause)};
  }
  if (end.hung && end.blame == Blame::host && !end.spans_hosts && (end.has_spare || end.can_renew))
    return {.may_be_host = true, .problem = fmt::format("replica {} hung at startup", end.replica)};
  // It waits for a file server, perhaps; the others train on.
  if (end.hung && end.others != reliability::Others::nobody) return {.pause = pause_without};
  auto& budget =
      at_start_.try_emplace(end.replica, crash_policy(crashes_at_start_max)).first->second;
  const auto next = budget.next(0);
  const bool is_not_loaded = end.exit.exit_code == not_loaded;
  if (next && !is_not_loaded) return {.pause = *next};
  return {.pause = next.value_or(pause_without),
          .cannot_start = true,
          .may_be_host = is_seen(end) && !(end.hung && end.spans_hosts),
          .problem = is_not_loaded
                         ? fmt::format("replica {}: {}{}", end.replica,
                                       end.exit.describe("workers"), hosts::memory_limit_advice())
                         : fmt::format("replica {} ended {} times before it trained; the last time "
                                       "{}. Its whole log: '{}'",
                                       end.replica, crashes_at_start_max + 1,
                                       end.exit.describe("workers"), end.log.string())};
}

GroupRestarts::Diagnosis GroupRestarts::diagnose_training(const GroupEnd& end,
                                                          std::int64_t committed_before) const {
  if (end.is_hopeless)
    return {.fails_alike = true, .problem = fmt::format("replica {}: {}", end.replica, end.cause)};
  const int most = tries_max_of(end);
  // Replicas that hang together are expelled one after the other.
  const Duration window = end.expelled == quorum::Cause::hang
                              ? Timeouts(config_).quorum.long_wait() / 2
                              : job::FailureLedger::one_try;
  const int tries = most > 0 ? failures_.tries_alike(end.replica, window) : 0;
  if (tries <= 1) return {};
  const Duration pause = std::min<Duration>(pause_first * (1 << std::min(tries - 2, 8)), pause_max);
  if (tries < most) return {.pause = pause};
  bool is_one_host = true;
  for (std::size_t i = 0; i < failure_hosts_.size(); ++i) {
    const job::FailureRow& row = failures_.rows()[i];
    if (row.step == end.step && row.cause == end.cause)
      is_one_host &= failure_hosts_[i] == end.exit.host;
  }
  const std::int64_t step = std::max(committed_before, end.step);
  return {.pause = pause,
          .fails_alike = true,
          .may_be_host = is_one_host && is_seen(end) && step > 0 && end.can_renew,
          .problem = fmt::format(
              "{} tries to get past step {} ended in the same way, the last one in replica {}: {}. "
              "Fix the cause, then the same command resumes; the replica's log is '{}'",
              tries, step, end.replica, end.cause, end.log.string())};
}

Result<Restart> GroupRestarts::next(const GroupEnd& end, std::int64_t committed_before) {
  const Instant now = teson::now();
  failures_.committed(end.step, 0, now);
  failures_.died(end.replica, end.cause, now);
  if (end.is_intended) failures_.injected(end.replica, now);
  failures_.spawned(end.replica, now);
  failure_hosts_.push_back(end.exit.host);

  Diagnosis found = end.trained ? diagnose_training(end, committed_before) : diagnose_start(end);
  auto& on_host =
      on_host_.try_emplace(end.exit.host, in_an_hour(ends_on_host_max - 1)).first->second;
  const bool ends_again_and_again = is_its_own(end, failures_) && !on_host.next(0);
  const bool is_stranded = found.may_be_host && end.blame != Blame::job;
  if (end.is_added && found.cannot_start && !is_stranded)
    return fail(ErrorKind::failed, found.problem);
  reliability::Situation situation{.others = end.others, .has_spare = end.has_spare};
  situation.machine_is_lost = !is_seen(end);
  situation.machine_is_sick =
      end.host_is_sick || ends_again_and_again || (is_stranded && end.blame == Blame::host);
  situation.may_restart = end.is_planned || all_.next(0).has_value();
  situation.fails_alike = found.fails_alike && !is_stranded;
  situation.cannot_start =
      is_stranded ? end.others == reliability::Others::elsewhere : found.cannot_start;
  const auto decision = reliability::decide(situation);
  if (decision.action == reliability::Action::stop) {
    if (situation.may_restart || situation.fails_alike)
      return fail(ErrorKind::failed, found.problem);
    return fail(ErrorKind::failed,
                "the restarts of workers are used up: {} in {} s (cluster.restarts_max); "
                "the failure after them: {}",
                config_.cluster.restarts_max, config_.cluster.restart_window_s,
                end.exit.describe("workers"));
  }
  // Another host deserves tries of its own.
  if (situation.machine_is_sick && end.has_spare && end.blame == Blame::host)
    at_start_.erase(end.replica);
  return Restart{.decision = decision,
                 .pause = is_stranded ? pause_without : found.pause,
                 .host_is_sick = ends_again_and_again,
                 .problem = is_stranded ? std::move(found.problem) : ""};
}

reliability::Decision GroupRestarts::next_on_sick_host(const std::string& host, bool is_order,
                                                       reliability::Others others, bool has_spare) {
  const Instant hour_ago = now() - std::chrono::hours(1);
  const auto lately =
      std::ranges::count_if(given_up_, [&](const auto& one) { return one.second > hour_ago; });
  const auto decision = reliability::decide(
      {.has_ended = false,
       .machine_is_sick = true,
       .others = others,
       .has_spare = has_spare,
       .is_only_replica = replicas_ == 1,
       .may_give_up = is_order || given_up_.contains(host) || lately < give_up_max_});
  if (decision.action != reliability::Action::stay && !is_order) given_up_.try_emplace(host, now());
  return decision;
}

}  // namespace teson::controller
