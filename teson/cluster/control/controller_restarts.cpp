// How the controller starts processes again, once it is decided.

#include <algorithm>
#include <chrono>
#include <utility>

#include <fmt/format.h>

#include "teson/base/random.h"
#include "teson/cluster/control/controller.h"

namespace teson::cluster {
namespace {

// How often a group that has no host looks for one.
constexpr Duration host_again = std::chrono::milliseconds(200);

}  // namespace

// A new process needs the folder of sockets. If that was removed, so was the lighthouse's socket:
// it is started again too; living workers listen again by themselves.
Result<void> Controller::restore_sockets() {
  TESON_TRY(const bool remade, folder_.restore_sockets());
  if (!remade) return {};
  journal_.warning(fmt::format("the folder of sockets, '{}', was removed; it is made again",
                               folder_.socket_folder().string()));
  serve_admin();
  if (lighthouse_) lighthouse_restart_at_ = now();
  return {};
}

void Controller::restart_due_groups() {
  if (failure_ || end_ || audit_budget_.waits_for_spare()) return;
  const Instant now = teson::now();
  const auto is_due = [&](const Group& group) {
    return group.life.next().at && now >= *group.life.next().at;
  };
  if (!lighthouse_restart_at_ && std::none_of(groups_.begin(), groups_.end(), is_due)) return;
  if (clean_step_) {
    // Until the last one is dead a doubtful checkpoint may still appear.
    if (!starting_.empty() || !left_.empty()) return;
    if (std::any_of(groups_.begin(), groups_.end(), [](const Group& group) {
          return group.life.phase() != ReplicaLifecycle::Phase::ended;
        }))
      return;
    if (const auto done = finish_rollback(); !done) return give_up(done.error().message);
  }
  if (auto restored = restore_sockets(); !restored)
    return give_up("starting a process again: " + restored.error().message);
  if (lighthouse_restart_at_ && now >= *lighthouse_restart_at_) {
    lighthouse_restart_at_.reset();
    if (auto restarted = lighthouse_->replace(0); !restarted)
      return give_up("starting the lighthouse again: " + restarted.error().message);
  }
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    if (is_due(groups_[replica])) start_again(replica, groups_[replica].life.next().action);
  }
}

void Controller::start_again(std::size_t replica, reliability::Action action) {
  tell(replica, ReplicaLifecycle::Scheduled{{}, action, groups_[replica].life.next().stranded});
  starting_[replica].thread = Thread("teson-start", [this, replica, action, spawned = now()] {
    const std::size_t first = replica * shards();
    const auto started = action == reliability::Action::move ? mesh_->move(first, shards())
                                                             : mesh_->replace(first, shards());
    queue_.post([=, this] { on_started_again(replica, action, spawned, started); });
  });
}

void Controller::on_started_again(std::size_t replica, reliability::Action action, Instant spawned,
                                  const Result<void>& started) {
  auto starting = std::move(starting_.extract(replica).mapped());
  starting.thread.join();
  if (ending_ || end_) return;
  if (started) {
    begin_life(replica, action, spawned);
  } else if (action == reliability::Action::move) {
    on_move_failed(replica, started.error());
  } else {
    return on_not_started(replica, started.error());
  }
  for (const auto& exit : starting.exits)
    on_worker_exit(exit);
}

void Controller::begin_life(std::size_t replica, reliability::Action action, Instant spawned) {
  const std::size_t first = replica * shards();
  auto& group = groups_[replica];
  if (action == reliability::Action::move)
    left_[replica] = {.instance = group.instance, .incarnation = mesh_->incarnation(first) - 1};
  const bool is_new = group.is_added && group.instance == 0;
  group = {.life = group.life.successor(), .is_added = group.is_added};
  group.instance = entropy64();
  if (is_new) {
    journal_.added(static_cast<int>(replica), mesh_->host(first));
  } else if (!left_.contains(replica)) {
    journal_.spawned(static_cast<int>(replica), spawned);
    journal_.acted(static_cast<int>(replica), mesh_->host(first), action);
  }
  if (clean_step_) {
    // All go back to an earlier state, and nobody may read a later one.
    kill_all_groups();
  } else {
    give_order(static_cast<int>(replica));
  }
  if (stop_requested_) ask_groups_to_stop();
}

void Controller::on_not_started(std::size_t replica, const Error& error) {
  const auto next = groups_[replica].life.next();
  if (!hosts_ || (error.kind != ErrorKind::disconnected && error.kind != ErrorKind::timed_out)) {
    if (forgo_added(replica, error.message)) return;
    return give_up(fmt::format("starting replica {} again: {}", replica, error.message));
  }
  // No host has room for it until a lost one comes back, or another joins. The others train on.
  if (next.stranded != Stranded::no_host) {
    journal_.warning(
        fmt::format("replica {} waits for another machine{}", replica,
                    scaling_.drained().empty() ? "" : ", or for `teson drain RUN HOST --undo`"));
  }
  tell(replica, ReplicaLifecycle::Scheduled{now() + host_again, next.action, Stranded::no_host});
  if (stop_requested_) end_if_nobody_lives();
}

}  // namespace teson::cluster
