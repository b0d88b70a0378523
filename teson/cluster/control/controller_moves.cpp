// What follows for replica groups whose machines seem to be sick, or are slow.

#include <chrono>
#include <utility>

#include <fmt/format.h>

#include "teson/cluster/control/controller.h"

namespace teson::cluster {
namespace {

using reliability::Action;

constexpr Duration look_interval = std::chrono::milliseconds(200);
/// Before a group is tried elsewhere again that could not be started there.
constexpr Duration move_again = std::chrono::seconds(30);

}  // namespace

bool Controller::any_trains(std::optional<std::size_t> besides) const {
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    if (replica == besides) continue;
    const auto left = left_.find(replica);
    const bool trains_where_it_was =
        left != left_.end() && left->second.ended == 0 && !left->second.is_killed;
    if (is_training(groups_[replica]) || trains_where_it_was) return true;
  }
  return false;
}

reliability::Others Controller::others_that_train(std::optional<std::size_t> besides) const {
  if (!any_trains(besides)) return reliability::Others::nobody;
  return hosts_ ? reliability::Others::elsewhere : reliability::Others::here;
}

// The others have taken lanes of it, as far as that helps.
void Controller::on_slow(const job::SlowReport& report) {
  const auto replica = static_cast<std::size_t>(report.replica);
  if (ending_ || std::exchange(groups_[replica].is_slow, true)) return;
  journal_.slow(report, mesh_->host(replica * shards()));
}

std::string Controller::sick_host_of(std::size_t replica) const {
  for (std::size_t shard = 0; shard < shards(); ++shard) {
    std::string host = mesh_->host(replica * shards() + shard);
    if (sick_.contains(host)) return host;
  }
  return "";
}

void Controller::leave_sick_hosts() {
  const Instant now = teson::now();
  if (sick_.empty() || !mesh_ || stop_requested_ || clean_step_ || now < look_at_sick_) return;
  look_at_sick_ = now + look_interval;
  for (std::size_t replica = 0; replica < groups_.size(); ++replica) {
    Group& group = groups_[replica];
    if (!is_training(group) || left_.contains(replica) || starting_.contains(replica) ||
        group.is_leaving() || now < group.stays_until)
      continue;
    const std::string host = sick_host_of(replica);
    if (host.empty() || scaling_.drained().contains(host)) continue;
    const auto decision = restarts_.next_on_sick_host(
        host, sick_.at(host), others_that_train(replica),
        replicas_in_use() == 1 ? has_spare(replica, host)
                               : mesh_->can_move(replica * shards(), shards()));
    const bool is_new = std::exchange(group.stays_for, decision.why) != decision.why;
    if (is_new) journal_.decided(static_cast<int>(replica), host, decision);
    if (hosts_wanted_.health != HealthMode::act) continue;
    if (decision.action != Action::stay && !sick_.at(host))
      remember_bad_host(host, "its health check failed");
    if (decision.action == Action::move) start_again(replica, Action::move);
    if (decision.action == Action::resume) {
      group.leaves_after_checkpoint = true;
      group.stays_until = now + move_again;
    }
    // Nobody else has the state, and this host may soon be gone.
    if (decision.action == Action::resume || (is_new && !any_trains(replica)))
      (void)control_->cast<&job::WorkerControl::checkpoint_now>();
  }
}

void Controller::on_move_failed(std::size_t replica, const Error& error) {
  groups_[replica].stays_until = now() + move_again;
  journal_.warning(fmt::format("replica {} cannot be started elsewhere, and stays for now: {}",
                               replica, error.message));
}

// The new one has built its model, and waits. The old one is ended in the middle of a step, which
// the others finish; the next one they do with the new one.
void Controller::hand_over() {
  for (auto& [replica, left] : left_) {
    if (!left.may_end || left.is_killed || !any_trains(replica)) continue;
    left.is_killed = true;
    const std::size_t first = replica * shards();
    journal_.acted(static_cast<int>(replica), mesh_->host(first), Action::move);
    mesh_->kill_left(first, shards());
  }
}

void Controller::on_left_exit(std::size_t replica, const actor::ProcExit& exit) {
  Left& left = left_.at(replica);
  const std::string cause = left.is_killed ? "it has moved" : cause_of(exit);
  if (left.ended++ == 0) {
    mesh_->kill_left(replica * shards(), shards());
    if (!left.is_killed) {
      journal_.died(static_cast<int>(replica), cause, exit.instant);
      journal_.spawned(static_cast<int>(replica), now());
    }
  }
  if (left.ended < config_.cluster.workers_per_replica()) return;
  report_end(left.instance, cause, exit);
  left_.erase(replica);
}

bool Controller::on_event_of_left(const quorum::Event& event) {
  for (auto& [replica, left] : left_) {
    if (event.kind == quorum::EventKind::hello && event.id.instance == groups_[replica].instance) {
      left.may_end = true;
      hand_over();
      return true;
    }
    if (event.kind != quorum::EventKind::expelled || event.id.instance != left.instance) continue;
    if (!left.is_killed)
      journal_.died(static_cast<int>(replica), std::string(to_string(event.cause)),
                    Instant(Duration(event.at_ns)));
    mesh_->kill_left(replica * shards(), shards());
    return true;
  }
  return false;
}

}  // namespace teson::cluster
