// A mesh restarts its dead processes here. All callbacks run on the supervision thread.

#include <utility>

#include <fmt/format.h>

#include "teson/actor/internal/mesh_state.h"

namespace teson::actor::detail {

struct MeshState::Supervisor {
  Supervision supervision;
  RestartBudget budget;
};

void MeshState::supervise(Supervision supervision) {
  const RestartPolicy policy = supervision.restarts;
  const auto supervisor =
      std::make_shared<Supervisor>(Supervisor{std::move(supervision), RestartBudget(policy)});
  // stop() drops the handler before this goes.
  on_failure(
      [this, supervisor](const ProcExit& exit) {
        if (supervisor->supervision.on_exit) supervisor->supervision.on_exit(exit);
        if (!is_history(exit)) restart(exit, supervisor);
      },
      true);
}

bool MeshState::is_history(const ProcExit& exit) const {
  const auto present = proc(exit.rank);
  return !present || exit.incarnation != present->place().incarnation;
}

void MeshState::restart(const ProcExit& exit, const std::shared_ptr<Supervisor>& supervisor,
                        const std::string& problem) {
  if (const auto delay = supervisor->budget.next(exit.rank)) {
    std::lock_guard lock(mutex_);
    return later_locked(exit.rank, *delay, [this, exit, supervisor] {
      if (is_history(exit)) return;
      const auto replaced = replace(exit.rank, 1);
      if (!replaced && replaced.error().kind != ErrorKind::aborted)
        restart(exit, supervisor, "\nStarting it again failed: " + replaced.error().describe());
    });
  }
  {
    std::lock_guard lock(mutex_);
    restarts_ = false;
  }
  changed_.notify_all();
  const RestartPolicy& policy = supervisor->supervision.restarts;
  runtime_.unhandled(fmt::format(
      "mesh '{}' is given up, restarted {} times within {:.0f} s; the last: {}{}", options_.name,
      policy.restarts_max, to_seconds(policy.window), exit.describe(options_.name), problem));
}

}  // namespace teson::actor::detail
