// How the controller carries out what Scaling decides.

#include <algorithm>
#include <chrono>
#include <utility>

#include <fmt/format.h>

#include "teson/cluster/control/controller.h"
#include "teson/cluster/saved_size.h"

namespace teson::cluster {
namespace {

// With --min-nodes, the other hosts get this long to join before the job starts without them.
constexpr Duration late_hosts_wait = std::chrono::seconds(5);
constexpr Duration grow_interval = std::chrono::minutes(1);

}  // namespace

void Controller::restore_size() {
  const int configured = config_.cluster.replicas;
  if (const auto saved = saved_size(folder_.paths(), configured)) {
    Scaling scaled = scaling_;
    auto valid = scaled.scale(*saved, {});
    if (valid && size_check_) valid = size_check_({0, *saved, scaled.nodes_for(*saved)});
    if (valid) {
      scaling_ = std::move(scaled);
      journal_.resized(*saved);
    } else {
      journal_.warning(fmt::format("the size that teson scale had set, {}, is not restored: {}",
                                   *saved, valid.error().message));
    }
  }
  if (scaling_.replicas() == configured) (void)save_size(folder_.paths(), configured, configured);
  groups_.resize(static_cast<std::size_t>(std::min(scaling_.replicas(), configured)), new_group());
}

int Controller::first_nodes() {
  const int nodes = scaling_.nodes_for(std::min(scaling_.replicas(), config_.cluster.replicas));
  const auto joined = static_cast<int>(system_->host_names().size());
  if (hosts_wanted_.count_min == 0 || joined < hosts_wanted_.count_min) return nodes;
  if (!enough_hosts_since_) enough_hosts_since_ = now();
  if (joined >= nodes || now() < *enough_hosts_since_ + late_hosts_wait) return nodes;
  return std::min(joined, scaling_.nodes_for(scaling_.first_replicas(joined)));
}

int Controller::replicas_in_use() const {
  return static_cast<int>(std::ranges::count_if(
      groups_, [](const Group& group) { return !group.life.is_vacant() && !group.is_leaving(); }));
}

int Controller::nodes_needed() const {
  const int replicas = std::min(replicas_in_use(), scaling_.replicas());
  if (mesh_ || hosts_wanted_.count_min == 0) return scaling_.nodes_for(replicas);
  return std::min(scaling_.nodes_for(replicas), hosts_wanted_.count_min);
}

bool Controller::is_unhealthy(const std::string& host) const {
  return sick_.contains(host) || scaling_.drained().contains(host);
}

Scaling::Fleet Controller::fleet() const {
  const bool is_scheduled = scheduler_ != nullptr && hosts_wanted_.names.empty();
  std::set<std::string> unusable;
  for (const auto& [host, is_order] : sick_)
    if (hosts_wanted_.health == HealthMode::act) unusable.insert(host);
  for (std::size_t rank = 0; !unusable.empty() && rank < groups_.size() * shards(); ++rank)
    if (is_training(groups_[rank / shards()])) unusable.erase(mesh_->host(rank));
  return {.hosts = system_->host_names(),
          .is_slurm_job = hosts_wanted_.from_here ||
                          (is_scheduled && scheduler_->renewal() != Scheduler::Renewal::grow),
          .unusable = std::move(unusable)};
}

Result<Scaling> Controller::scaling_after(const SizeRequest& request) const {
  using enum SizeRequest::What;
  Scaling after = scaling_;
  if (request.what == size) return after;
  if (stop_requested_ || ending_ || end_) return fail(ErrorKind::invalid, "the job is stopping");
  if (request.what == drain && !mesh_ && hosts_)
    return fail(ErrorKind::invalid, "the job is still waiting for its hosts; try again later");
  TESON_TRY_VOID(request.what == scale   ? after.scale(request.replicas, fleet())
                 : request.what == drain ? after.drain(request.host, fleet())
                                         : after.undrain(request.host));
  return after;
}

Result<SizeChange> Controller::preview(const SizeRequest& request) const {
  TESON_TRY(const Scaling after, scaling_after(request));
  const bool scales = request.what == SizeRequest::What::scale;
  const int to = scales ? after.replicas() : after.replicas_on(fleet());
  const int from = scales ? scaling_.replicas() : scaling_.replicas_on(fleet());
  return SizeChange{from, to < config_.cluster.min_replicas ? from : to, after.nodes_for(to)};
}

Result<JobSize> Controller::resize(const SizeRequest& request) {
  if (request.what == SizeRequest::What::size) return scaling_.size_of(slots());
  TESON_TRY(Scaling after, scaling_after(request));
  TESON_TRY_VOID(save_size(folder_.paths(), after.replicas(), config_.cluster.replicas));
  const Scaling before = std::exchange(scaling_, std::move(after));
  if (scaling_.replicas() != before.replicas()) journal_.resized(scaling_.replicas());
  for (const Scaling* each : {&before, &std::as_const(scaling_)}) {
    for (const std::string& host : each->drained()) {
      const bool is_drained = scaling_.drained().contains(host);
      if (is_drained != before.drained().contains(host)) mark_drained(host, is_drained);
    }
  }
  ask_for_growth_ = {};
  steer_size();
  return scaling_.size_of(slots());
}

void Controller::mark_drained(const std::string& host, bool is_drained) {
  system_->cordon_host(host, is_drained || cordoned_by_audits_.contains(host));
  journal_.drained(host, is_drained);
}

std::vector<Scaling::Slot> Controller::slots() const {
  using enum Scaling::Slot::State;
  std::vector<Scaling::Slot> slots(mesh_ ? groups_.size() : 0);
  for (std::size_t replica = 0; replica < slots.size(); ++replica) {
    const Group& group = groups_[replica];
    const auto phase = group.life.phase();
    const bool is_spawning = starting_.contains(replica);
    if (group.life.is_vacant()) continue;
    Scaling::Slot& slot = slots[replica];
    slot.is_stranded = group.life.next().stranded != Stranded::no;
    if (phase == ReplicaLifecycle::Phase::training) {
      slot.state = training;
    } else if (phase == ReplicaLifecycle::Phase::starting) {
      slot.state = starting;
    } else {
      slot.state = is_spawning && !slot.is_stranded ? spawning : down;
    }
    slot.is_busy =
        is_spawning || left_.contains(replica) || phase == ReplicaLifecycle::Phase::stopping;
    slot.is_leaving = group.is_leaving();
    for (std::size_t shard = 0; !scaling_.drained().empty() && shard < shards(); ++shard)
      slot.is_drained |= scaling_.drained().contains(mesh_->host(replica * shards() + shard));
  }
  return slots;
}

void Controller::steer_size() {
  if (!mesh_ || stop_requested_ || end_ || clean_step_ || !check_scalable(config_)) return;
  if (blame() == Blame::undecided) return;  // FirstStart judges the first replicas
  if (!scaling_.drained().empty()) {
    for (const std::string& pod : scaling_.drain_newcomers(fleet()))
      mark_drained(pod, true);
  }
  if (hosts_) mesh_->set_ranks_per_host(static_cast<std::size_t>(scaling_.workers_per_host()));
  const bool is_short = replicas_in_use() < scaling_.replicas() || !scaling_.drained().empty();
  const auto commands = scaling_.next(slots(), is_short ? mesh_->free_places() : 0);
  for (const std::size_t replica : commands.vacate)
    vacate(replica);
  for (const std::size_t replica : commands.add) {
    if (replica >= groups_.size()) groups_.resize(replica + 1, {.life = new_group().life.vacant()});
    groups_[replica].is_added = true;
    tell(replica, ReplicaLifecycle::Scheduled{now(), reliability::Action::start_again});
  }
  std::vector<std::uint64_t> holders;
  holders.reserve(commands.holders.size());
  for (const std::size_t replica : commands.holders)
    holders.push_back(groups_[replica].instance);
  for (const std::size_t replica : commands.leave) {
    if (std::ssize(holders) < config_.cluster.min_replicas) break;
    Group& group = groups_[replica];
    if (std::exchange(group.leaves_state_to, holders) == holders) continue;
    (void)control_->at(replica * shards()).cast<&job::WorkerControl::leave_at_boundary>(holders);
  }
  restarts_.set_replicas(replicas_in_use());
  if (!commands.add.empty()) restart_due_groups();
  if (is_short) ask_for_pods();
}

void Controller::ask_for_pods() {
  if (!hosts_ || scheduler_ == nullptr || scheduler_->renewal() != Scheduler::Renewal::grow) return;
  if (now() < ask_for_growth_ || scaling_.replicas_on(fleet()) == scaling_.replicas()) return;
  ask_for_growth_ = now() + grow_interval;
  auto unwanted =
      hosts_->census([this](const std::string& host) { return is_unhealthy(host); }).bad;
  const auto grown = scheduler_->find_nodes(scaling_.nodes_for(scaling_.replicas()), unwanted);
  if (!grown) journal_.warning("Kubernetes adds no pods: " + grown.error().message);
}

void Controller::vacate(std::size_t replica) {
  mesh_->vacate(replica * shards(), shards());
  groups_[replica] = {.life = new_group().life.vacant()};
  restarts_.entered(static_cast<int>(replica));  // a later one has tries of its own
  journal_.vacated(static_cast<int>(replica));
}

void Controller::on_left(std::size_t replica, std::uint64_t instance, std::int64_t step) {
  if (ending_ || groups_[replica].instance != instance) return;
  journal_.left(static_cast<int>(replica), mesh_->host(replica * shards()), step);
  groups_[replica].has_left = true;
  tell(replica, ReplicaLifecycle::Dismissed{quorum::planned_leave, /*is_planned=*/true});
}

bool Controller::cancel_drains(const std::string& why) {
  bool any = false;
  for (std::size_t rank = 0; rank < groups_.size() * shards(); ++rank) {
    const Group& group = groups_[rank / shards()];
    if (!is_training(group) || group.is_leaving() || !scaling_.undrain(mesh_->host(rank))) continue;
    mark_drained(mesh_->host(rank), false);
    any = true;
  }
  if (any) journal_.warning("a successor cannot start, so the drain is cancelled: " + why);
  return any;
}

bool Controller::forgo_added(std::size_t replica, const std::string& why) {
  if (!groups_[replica].is_added) return false;
  if (cancel_drains(why)) {
    vacate(replica);
    return true;
  }
  if (std::min(scaling_.replicas(), replicas_in_use()) <= config_.cluster.min_replicas)
    return false;
  vacate(replica);
  scaling_.forgo_one();
  journal_.warning("an added replica cannot start, so the job goes on without it: " + why);
  journal_.resized(scaling_.replicas());
  // Otherwise the job may be at fault, and not its size.
  if (any_trains()) (void)save_size(folder_.paths(), scaling_.replicas(), config_.cluster.replicas);
  return true;
}

}  // namespace teson::cluster
