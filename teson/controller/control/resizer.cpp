#include "teson/controller/control/resizer.h"

#include <algorithm>
#include <chrono>
#include <filesystem>
#include <system_error>
#include <utility>

#include <nlohmann/json.hpp>

#include "teson/base/ceil_div.h"
#include "teson/base/file.h"
#include "teson/base/json.h"
#include "teson/controller/recovery_policy.h"

namespace teson::controller {
namespace {

// With --min-nodes, the other hosts get this long to join before the job starts without them.
constexpr Duration late_hosts_wait = std::chrono::seconds(5);
constexpr Duration grow_interval = std::chrono::minutes(1);
// Keeps the number of replicas that `teson scale` has set for later sessions.
constexpr const char* size_file = "scale.json";
constexpr std::size_t size_file_bytes_max = 4096;

// Returns nothing if no size was saved, or if cluster.replicas has been changed since.
std::optional<int> saved_size(const job::RunPaths& paths, int configured) {
  const auto json = read_file(paths.dir / size_file, size_file_bytes_max).and_then(parse_json);
  if (!json || !json->is_object()) return std::nullopt;
  JsonFields fields(*json);
  const int replicas = fields.whole<int>("replicas");
  if (fields.whole<int>("configured") != configured || !fields.check()) return std::nullopt;
  return replicas;
}

}  // namespace

Result<void> Resizer::save_size(int replicas) const {
  const auto save = [file = run_.paths.dir / size_file, replicas,
                     configured = configured_.replicas]() -> Result<void> {
    if (replicas != configured) {
      return write_file_atomic(
          file, dump_json({{"replicas", replicas}, {"configured", configured}}) + "\n");
    }
    std::error_code code;
    std::filesystem::remove(file, code);
    if (code) return fail_errno("remove", file, code.value());
    return {};
  };
  constexpr Duration patience = std::chrono::seconds(2);
  return run_.journal.storage().call(save, patience).value_or(Result<void>());
}

void Resizer::restore_size(const SizeCheck& check) {
  const int configured = configured_.replicas;
  if (const auto saved = saved_size(run_.paths, configured)) {
    Scaling scaled = scaling_;
    auto valid = scaled.scale(*saved, {});
    if (valid && check) valid = check({0, *saved, scaled.nodes_for(*saved)});
    if (valid) {
      scaling_ = std::move(scaled);
      run_.journal.resized(*saved);
    } else {
      run_.journal.warning(job::Topic::cost,
                           "the size that teson scale had set, {}, is not restored: {}", *saved,
                           valid.error().message);
    }
  }
  if (scaling_.replicas() == configured) (void)save_size(configured);
  groups_.resize(std::min(scaling_.replicas(), configured));
}

int Resizer::first_nodes() {
  const int nodes = scaling_.nodes_for(std::min(scaling_.replicas(), configured_.replicas));
  const auto joined = static_cast<int>(run_.workers.host_names().size());
  if (run_.hosts.count_min == 0 || joined < run_.hosts.count_min) return nodes;
  if (!enough_hosts_since_) enough_hosts_since_ = now();
  if (joined >= nodes || now() < *enough_hosts_since_ + late_hosts_wait) return nodes;
  if (run_.has_elastic_group()) return joined;
  return std::min(joined, scaling_.nodes_for(scaling_.first_replicas(joined)));
}

int Resizer::elastic_nodes() const {
  const auto usable = std::ranges::count_if(run_.workers.host_names(), [this](const auto& host) {
    return !scaling_.drained().contains(host) &&
           !(run_.acts_on_health() && cordon_.has(host, Cordon::Reason::unhealthy));
  });
  return std::clamp(static_cast<int>(usable), run_.hosts.count_min, run_.hosts.count);
}

int Resizer::nodes_needed() const {
  if (run_.has_elastic_group()) return run_.hosts.count_min;
  const int nodes = scaling_.nodes_for(std::min(groups_.in_use(), scaling_.replicas()));
  if (run_.workers.exist() || run_.hosts.count_min == 0) return nodes;
  return std::min(nodes, run_.hosts.count_min);
}

JobSize Resizer::size() const {
  JobSize size = scaling_.size_of(slots());
  if (!run_.hosts.are_borrowed || run_.hosts.count == 0) return size;
  const auto avoided = run_.acts_on_health() ? cordon_.census().bad : scaling_.drained();
  size.hosts_wanted = scaling_.nodes_for(scaling_.replicas()) + static_cast<int>(avoided.size());
  return size;
}

Scaling::Fleet Resizer::fleet() const {
  const bool is_scheduled = run_.scheduler != nullptr && run_.hosts.names.empty();
  std::set<std::string> unusable;
  if (run_.acts_on_health()) unusable = cordon_.hosts(Cordon::Reason::unhealthy);
  for (const Group& group : groups_) {
    for (int shard = 0; group.is_training() && !unusable.empty() && shard < groups_.shards();
         ++shard)
      unusable.erase(groups_.host(group, shard));
  }
  return {.hosts = run_.workers.host_names(),
          .is_allocation = run_.hosts.from_here ||
                           (is_scheduled && run_.renewal() != hosts::Scheduler::Renewal::grow),
          .unusable = std::move(unusable),
          .elastic_nodes_min = run_.has_elastic_group() ? run_.hosts.count_min : 0,
          .may_borrow = run_.hosts.are_borrowed};
}

Result<Scaling> Resizer::scaling_after(const SizeRequest& request) const {
  using enum SizeRequest::What;
  if (stops_.is_stopping() || stops_.has_ended())
    return fail(ErrorKind::invalid, "the job is stopping");
  if (request.what == drain && !run_.workers.exist() && run_.hosts.count > 0)
    return fail(ErrorKind::invalid, "the job is still waiting for its hosts; try again later");
  if (request.what == scale && !recovery_policy(run_.config).owns_quorum)
    return fail(ErrorKind::invalid,
                "a job of `teson torchrun` cannot be scaled; stop it, and resume with other "
                "--nnodes or --replicas");
  // Only its steps tell how many lanes a script has.
  const auto waves = ceil_div(run_.lanes, groups_.shards());
  if (request.what == scale && job::is_script(run_.config) && waves > 0 &&
      request.replicas > waves) {
    return fail(ErrorKind::invalid,
                "expected at most {} replicas, found {}: each needs one of a step's "
                "microbatches. A run with a higher --torchrun-ranks has more",
                waves, request.replicas);
  }
  Scaling after = scaling_;
  TESON_TRY_VOID(request.what == scale   ? after.scale(request.replicas, fleet())
                 : request.what == drain ? after.drain(request.host, fleet())
                                         : after.undrain(request.host));
  return after;
}

Result<SizeChange> Resizer::preview(const SizeRequest& request) const {
  TESON_TRY(const Scaling after, scaling_after(request));
  const bool scales = request.what == SizeRequest::What::scale;
  const int to = scales ? after.replicas() : after.replicas_on(fleet());
  const int from = scales ? scaling_.replicas() : scaling_.replicas_on(fleet());
  return SizeChange{from, to < configured_.min_replicas ? from : to, after.nodes_for(to)};
}

Result<void> Resizer::accept(const SizeRequest& request) {
  TESON_TRY(Scaling after, scaling_after(request));
  TESON_TRY_VOID(save_size(after.replicas()));
  const Scaling before = std::exchange(scaling_, std::move(after));
  if (scaling_.replicas() != before.replicas()) run_.journal.resized(scaling_.replicas());
  for (const std::string& host : before.drained())
    if (!scaling_.drained().contains(host)) cordon_.on_drain_changed(host);
  for (const std::string& host : scaling_.drained())
    if (!before.drained().contains(host)) cordon_.on_drain_changed(host);
  ask_for_pods_ = {};
  return {};
}

std::vector<Scaling::Slot> Resizer::slots() const {
  using enum Scaling::Slot::State;
  if (!run_.workers.exist()) return {};
  std::vector<Scaling::Slot> slots;
  for (const Group& group : groups_) {
    Scaling::Slot& slot = slots.emplace_back();
    if (group.life.is_vacant()) continue;
    const auto phase = group.life.phase();
    slot.is_stranded = group.life.next().stranded != Stranded::no;
    if (phase == ReplicaLifecycle::Phase::training) {
      slot.state = training;
    } else if (phase == ReplicaLifecycle::Phase::starting) {
      slot.state = starting;
    } else {
      slot.state = group.respawn && !slot.is_stranded ? spawning : down;
    }
    slot.is_busy = group.respawn || group.predecessor || phase == ReplicaLifecycle::Phase::stopping;
    slot.is_leaving = group.is_leaving();
    if (scaling_.drained().empty()) continue;
    for (const std::string& host : groups_.hosts(group))
      slot.is_drained |= scaling_.drained().contains(host);
  }
  return slots;
}

bool Resizer::steer() {
  if (!run_.workers.exist() || stops_.is_stopping() || stops_.has_ended() || audits_.rolls_back() ||
      !check_scalable(run_.config) || !recovery_policy(run_.config).owns_quorum)
    return false;
  if (groups_.blame() == Blame::undecided) return false;  // FirstStart judges the first replicas
  if (!scaling_.drained().empty()) {
    for (const std::string& pod : scaling_.drain_newcomers(fleet()))
      cordon_.on_drain_changed(pod);
  }
  if (run_.hosts.count > 0) run_.workers.set_ranks_per_host(scaling_.workers_per_host());
  const bool is_short = groups_.in_use() < scaling_.replicas() || !scaling_.drained().empty();
  const auto commands = scaling_.next(slots(), is_short ? run_.workers.free_places() : 0);
  for (const int replica : commands.vacate)
    groups_.vacate(groups_[replica]);
  for (const int replica : commands.add) {
    if (replica >= groups_.size()) groups_.resize(replica + 1);
    groups_[replica].is_added = true;
    groups_.tell(groups_[replica],
                 ReplicaLifecycle::Scheduled{now(), reliability::Action::start_again});
  }
  std::vector<std::uint64_t> holders;
  for (const int replica : commands.holders)
    holders.push_back(groups_[replica].instance);
  for (const int replica : commands.leave) {
    if (std::ssize(holders) < configured_.min_replicas) break;
    if (std::exchange(groups_[replica].leaves_state_to, holders) == holders) continue;
    run_.workers.leave_at_boundary(replica, holders);
  }
  groups_.history().set_replicas(groups_.in_use());
  if (is_short) ask_for_pods();
  return !commands.add.empty();
}

void Resizer::ask_for_pods() {
  if (run_.hosts.count == 0 || run_.renewal() != hosts::Scheduler::Renewal::grow) return;
  if (now() < ask_for_pods_ || scaling_.replicas_on(fleet()) == scaling_.replicas()) return;
  ask_for_pods_ = now() + grow_interval;
  const auto grown =
      run_.scheduler->find_nodes(scaling_.nodes_for(scaling_.replicas()), cordon_.census().bad);
  if (!grown)
    run_.journal.warning(job::Topic::cost, "Kubernetes adds no pods: " + grown.error().message);
}

void Resizer::on_left(Group& group, std::uint64_t instance, std::int64_t step) {
  if (run_.is_ending || group.instance != instance) return;
  run_.journal.left(group.replica, groups_.host(group), step);
  group.has_left = true;
  groups_.tell(group, ReplicaLifecycle::Dismissed{quorum::planned_leave, /*is_planned=*/true});
}

bool Resizer::cancel_drains(const std::string& why) {
  bool any = false;
  for (const Group& group : groups_) {
    if (!group.is_training() || group.is_leaving()) continue;
    for (int shard = 0; shard < groups_.shards(); ++shard) {
      if (!scaling_.undrain(groups_.host(group, shard))) continue;
      cordon_.on_drain_changed(groups_.host(group, shard));
      any = true;
    }
  }
  if (any)
    run_.journal.warning(job::Topic::cost,
                         "a successor cannot start, so the drain is cancelled: " + why);
  return any;
}

bool Resizer::forgo(Group& group, const std::string& why) {
  if (!recovery_policy(run_.config).owns_quorum) return false;
  // The survivors of a script may have state that no checkpoint has, so they must not be stopped.
  const bool has_survivors = job::is_script(run_.config) && group.life.entered_epoch() == 0 &&
                             (run_.first_commit || group.is_replacement) && groups_.any_trains();
  const bool is_added = group.is_added;
  if (!is_added && !has_survivors) return false;
  if (is_added && cancel_drains(why)) {
    groups_.vacate(group);
    return true;
  }
  if (std::min(scaling_.replicas(), groups_.in_use()) <= configured_.min_replicas) return false;
  groups_.vacate(group);
  scaling_.forgo_one();
  if (!is_added) {
    run_.journal.warning(
        job::Topic::cost,
        "a replacement cannot join, so the others save a checkpoint and go on without it: {}. Once "
        "that is fixed, run `teson scale {} --replicas {}`",
        why, run_.paths.dir.string(), scaling_.replicas() + 1);
    run_.journal.resized(scaling_.replicas());
    run_.workers.checkpoint_now();
    return true;
  }
  run_.journal.warning(job::Topic::cost,
                       "an added replica cannot start, so the job goes on without it: " + why);
  run_.journal.resized(scaling_.replicas());
  // Otherwise the job may be at fault, and not its size.
  if (groups_.any_trains()) (void)save_size(scaling_.replicas());
  return true;
}

}  // namespace teson::controller
