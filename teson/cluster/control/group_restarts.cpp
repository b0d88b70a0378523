#include "teson/cluster/control/group_restarts.h"

#include <algorithm>
#include <csignal>

#include <fmt/format.h>

#include "teson/cluster/limits.h"

namespace teson::cluster {
namespace {

/// The dynamic loader's exit code: the program or a library of it could not be loaded.
constexpr int not_loaded = 127;

actor::RestartPolicy run_policy(const job::Config& config) {
  actor::RestartPolicy policy;
  policy.restarts_max = static_cast<std::size_t>(config.cluster.restarts_max);
  policy.window = std::chrono::seconds(config.cluster.restart_window_s);
  policy.backoff_first = Duration::zero();
  policy.seed = config.train.seed;
  return policy;
}

/// After how many ends like this one the next would come alike; 0: that is not known.
int tries_max_of(const GroupEnd& end) {
  if (end.expelled && end.expelled != quorum::Cause::link_lost)
    return end.expelled == quorum::Cause::hang ? GroupRestarts::tries_max : 0;
  const int signal = end.exit.signal;
  return signal == SIGTERM   ? 0
         : signal == SIGKILL ? GroupRestarts::kills_max
                             : GroupRestarts::tries_max;
}

/// Whether its machine has told how it ended: else that is lost, or cut off.
bool is_seen(const GroupEnd& end) {
  return end.exit.signal != 0 || end.exit.exit_code >= 0;
}

/// Whether its machine may be to blame: nobody else ended it, and the machine is there.
bool is_its_own(const GroupEnd& end, const job::FailureLedger& failures) {
  return is_seen(end) && failures.tries_alike(end.replica) > 0 &&
         (end.trained ? tries_max_of(end) > 0 : !end.hung);
}

actor::RestartPolicy in_an_hour(std::size_t times) {
  actor::RestartPolicy policy;
  policy.restarts_max = times;
  policy.window = std::chrono::hours(1);
  return policy;
}

}  // namespace

actor::RestartPolicy crash_policy(std::size_t restarts_max) {
  actor::RestartPolicy policy;
  policy.restarts_max = restarts_max;
  policy.window = std::chrono::minutes(10);
  policy.backoff_first = std::chrono::milliseconds(200);
  policy.backoff_max = std::chrono::seconds(5);
  return policy;
}

GroupRestarts::GroupRestarts(const job::Config& config, int machines)
    : config_(config),
      all_(run_policy(config)),
      give_up_max_(std::max(1, machines / machines_for_each_given_up)) {}

Result<Restart> GroupRestarts::next(const GroupEnd& end, const job::FailureLedger& failures,
                                    std::int64_t committed_before) {
  reliability::Situation situation{.others = end.others, .has_spare = end.has_spare};
  situation.machine_is_lost = !is_seen(end);
  situation.may_restart = all_.next(0).has_value();
  Duration pause{};
  std::string problem = fmt::format(
      "the restarts of workers are used up: {} in {} s (cluster.restarts_max); "
      "the failure after them: {}",
      config_.cluster.restarts_max, config_.cluster.restart_window_s, end.exit.describe("workers"));
  if (end.is_hopeless) {
    situation.fails_alike = true;
    problem = fmt::format("replica {}: {}", end.replica, end.cause);
  } else if (!end.trained && end.hung && end.others != reliability::Others::nobody) {
    pause = pause_without;  // it waits for a file server, perhaps; the others train on
  } else if (!end.trained) {
    auto& budget =
        at_start_.try_emplace(end.replica, crash_policy(crashes_at_start_max)).first->second;
    const auto next = budget.next(0);
    const bool is_not_loaded = end.exit.exit_code == not_loaded;
    situation.cannot_start = !next || is_not_loaded;
    pause = next.value_or(pause_without);
    if (situation.cannot_start && end.others != reliability::Others::elsewhere) {
      problem = is_not_loaded
                    ? fmt::format("replica {}: {}{}", end.replica, end.exit.describe("workers"),
                                  memory_limit_advice())
                    : fmt::format(
                          "replica {} ended {} times before it trained; the last time {}. "
                          "Its whole log: '{}'",
                          end.replica, crashes_at_start_max + 1, end.exit.describe("workers"),
                          end.log.string());
    }
  } else if (const int most = tries_max_of(end); most > 0) {
    const int tries = failures.tries_alike(end.replica);
    situation.fails_alike = tries >= most;
    if (tries > 1) pause = std::min<Duration>(pause_first * (1 << (tries - 2)), pause_max);
    if (situation.fails_alike) {
      problem = fmt::format(
          "{} tries to get past step {} ended in the same way, the last one in replica {}: {}. "
          "Mend the cause, then the same command resumes; the replica's log is '{}'",
          tries, std::max(committed_before, failures.rows().back().step), end.replica, end.cause,
          end.log.string());
    }
  }
  const bool counts = is_its_own(end, failures);
  auto& on_host =
      on_host_.try_emplace(end.exit.host, in_an_hour(ends_on_host_max - 1)).first->second;
  const bool ends_again_and_again = counts && !on_host.next(0);
  situation.machine_is_sick = end.host_is_sick || ends_again_and_again;
  const auto decision = reliability::decide(situation);
  if (decision.action == reliability::Action::stop) return fail(ErrorKind::failed, problem);
  return Restart{.decision = decision, .pause = pause, .host_is_sick = ends_again_and_again};
}

reliability::Decision GroupRestarts::next_on_sick_host(const std::string& host, bool is_order,
                                                       reliability::Others others, bool has_spare) {
  const Instant hour_ago = now() - std::chrono::hours(1);
  const auto lately = std::count_if(given_up_.begin(), given_up_.end(),
                                    [&](const auto& one) { return one.second > hour_ago; });
  const auto decision = reliability::decide(
      {.has_ended = false,
       .machine_is_sick = true,
       .others = others,
       .has_spare = has_spare,
       .may_give_up = is_order || given_up_.contains(host) || lately < give_up_max_});
  if (decision.action == reliability::Action::move && !is_order) given_up_.try_emplace(host, now());
  return decision;
}

}  // namespace teson::cluster
