// A mesh restarts its dead processes here. All callbacks run on the supervision thread.

#include <algorithm>
#include <numeric>
#include <utility>

#include <fmt/format.h>

#include "teson/actor/internal/mesh_state.h"

namespace teson::actor {

std::string GivenUp::describe() const {
  return fmt::format("mesh '{}' is given up, {}; the last: {}", mesh, why, exit.describe(mesh));
}

namespace detail {

struct MeshState::Supervisor {
  Supervision supervision;
  RestartBudget budget;
  /// The first rank of a restart of several that is scheduled or being retried.
  std::optional<std::size_t> group_from{};
  bool given_up = false;
};

void MeshState::supervise(Supervision supervision) {
  // The other strategies would fill the vacant ranks.
  TESON_CHECK(first_ranks_ == shape_.ranks() || supervision.strategy == Strategy::one_for_one ||
              supervision.strategy == Strategy::escalate);
  const RestartPolicy policy = supervision.restarts;
  const auto supervisor =
      std::make_shared<Supervisor>(Supervisor{std::move(supervision), RestartBudget(policy)});
  // stop() drops the handler before this goes.
  on_failure(
      [this, supervisor](const ProcExit& exit) {
        if (supervisor->supervision.on_exit) supervisor->supervision.on_exit(exit);
        if (!supervisor->given_up && !is_history(exit)) restart(exit, supervisor);
      },
      true);
}

bool MeshState::is_history(const ProcExit& exit) const {
  const auto present = proc(exit.rank);
  return !present || exit.incarnation != present->place().incarnation;
}

void MeshState::restart(const ProcExit& exit, const std::shared_ptr<Supervisor>& supervisor,
                        const std::string& problem) {
  const Strategy strategy = supervisor->supervision.strategy;
  if (strategy == Strategy::escalate) return give_up(exit, *supervisor, problem);
  const bool alone = strategy == Strategy::one_for_one;
  const std::size_t key = alone ? exit.rank : 0;
  // A death joins a scheduled restart of several ranks, at no cost to the budget.
  const bool joins = supervisor->group_from && problem.empty();
  const auto delay = joins ? Duration::zero() : supervisor->budget.next(key);
  if (!delay) return give_up(exit, *supervisor, problem);
  if (!alone) {
    const std::size_t first = strategy == Strategy::all_for_one ? 0 : exit.rank;
    supervisor->group_from = std::min(first, supervisor->group_from.value_or(first));
    for (std::size_t rank = first; rank < shape_.ranks(); ++rank)
      if (const auto each = proc(rank)) each->end_now();
  }
  if (joins) return;
  std::lock_guard lock(mutex_);
  later_locked(key, *delay, [this, exit, supervisor, alone] {
    if (alone && is_history(exit)) return;
    const std::size_t first = supervisor->group_from.value_or(exit.rank);
    std::vector<std::size_t> ranks(alone ? 1 : shape_.ranks() - first);
    std::iota(ranks.begin(), ranks.end(), first);
    if (const auto replaced = replace(first, ranks.size())) {
      supervisor->group_from.reset();
      if (supervisor->supervision.on_restart) supervisor->supervision.on_restart(ranks);
    } else if (replaced.error().kind != ErrorKind::aborted) {
      restart(exit, supervisor, "\nStarting it again failed: " + replaced.error().describe());
    }
  });
}

void MeshState::give_up(const ProcExit& exit, Supervisor& supervisor, const std::string& problem) {
  {
    std::lock_guard lock(mutex_);
    restarts_ = false;
  }
  changed_.notify_all();
  const Supervision& wanted = supervisor.supervision;
  // Under the defaults, the other ranks stay supervised if on_unhandled returns.
  supervisor.given_up = wanted.on_give_up || wanted.strategy != Strategy::one_for_one;
  GivenUp given_up{options_.name, exit, "as its strategy says"};
  if (wanted.strategy != Strategy::escalate) {
    given_up.why = fmt::format("restarted {} times within {:.0f} s", wanted.restarts.restarts_max,
                               to_seconds(wanted.restarts.window));
  }
  if (!wanted.on_give_up) return runtime_.unhandled(given_up.describe() + problem);
  given_up.why += problem;
  wanted.on_give_up(given_up);
}

void MeshState::replace_after(std::size_t rank, Duration delay,
                              std::function<void(const Result<void>&)> done) {
  TESON_CHECK(rank < shape_.ranks(), rank, shape_.ranks());
  std::lock_guard lock(mutex_);
  // The lower keys are those of the supervisor's timers.
  later_locked(shape_.ranks() + 1 + rank, delay, [this, rank, done = std::move(done)] {
    if (const auto last = proc(rank); !last || !last->exit()) return;
    const auto replaced = replace(rank, 1);
    if (done && check_runs()) done(replaced);
  });
}

}  // namespace detail
}  // namespace teson::actor
