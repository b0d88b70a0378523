#include "teson/controller/control/scaling.h"

#include <algorithm>
#include <functional>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/ceil_div.h"
#include "teson/console/terminal_text.h"

namespace teson::controller {
namespace {

constexpr int replicas_max = 4096;  // the limit of cluster.replicas
constexpr std::size_t listed_hosts_max = 16;

bool names_host(const std::string& given, const std::string& host) {
  return host == given || host.starts_with(given + "/");
}

std::string host_list(const std::set<std::string>& hosts) {
  std::vector<std::string> names(hosts.begin(), hosts.end());
  if (names.size() > listed_hosts_max) {
    names.resize(listed_hosts_max);
    names.emplace_back("and more (teson ps)");
  }
  return names.empty() ? "none" : fmt::format("{}", fmt::join(names, ", "));
}

}  // namespace

Result<void> check_scalable(const job::Config& config) {
  if (!config.cluster.fault_tolerance) {
    return fail(ErrorKind::invalid,
                "with cluster.fault_tolerance = false the set of replicas is fixed; stop the job "
                "and resume it with another layout");
  }
  if (config.train.mode == job::Mode::elastic) {
    return fail(
        ErrorKind::invalid,
        "with train.mode = \"elastic\" each replica has a fixed part of the batch; stop the "
        "job and resume it with another layout");
  }
  return {};
}

Scaling::Scaling(const job::Config& config, int nodes, int gpus_per_node)
    : config_(&config),
      nodes_(nodes),
      gpus_per_node_(gpus_per_node),
      replicas_(config.cluster.replicas) {}

// Every replica may have a successor while it leaves.
std::size_t Scaling::slots_max() const {
  return 2 * static_cast<std::size_t>(std::min(waves(), replicas_max));
}

int Scaling::workers_per_host() const {
  const job::ClusterSection& cluster = config_->cluster;
  const int nodes = std::max(nodes_, 1);
  const int together =
      cluster.replicas >= nodes ? cluster.workers_per_replica() : cluster.tensor_parallel;
  const int configured = ceil_div(cluster.workers() / together, nodes) * together;
  if (replicas_ <= cluster.replicas && drained_.empty()) return configured;
  return std::max(configured, gpus_per_node_ / together * together);
}

int Scaling::nodes_for(int replicas) const {
  const job::ClusterSection& cluster = config_->cluster;
  if (nodes_ == 0 || replicas == cluster.replicas) return nodes_;
  const int nodes = ceil_div(replicas * cluster.workers_per_replica(), workers_per_host());
  return replicas < cluster.replicas ? nodes : std::max(nodes, nodes_);
}

int Scaling::first_replicas(int nodes) const {
  const int wanted = std::min(replicas_, config_->cluster.replicas);
  if (nodes >= nodes_for(wanted)) return wanted;
  return std::min(wanted, nodes * workers_per_host() / config_->cluster.workers_per_replica());
}

int Scaling::replicas_on(const Fleet& fleet) const {
  if (nodes_ == 0) return replicas_;
  const auto hosts = std::ranges::count_if(fleet.hosts, [&](const std::string& host) {
    return !drained_.contains(host) && !fleet.unusable.contains(host);
  });
  if (fleet.elastic_nodes_min > 0) return hosts >= fleet.elastic_nodes_min ? 1 : 0;
  return std::min(replicas_, static_cast<int>(hosts) * workers_per_host() /
                                 config_->cluster.workers_per_replica());
}

Result<void> Scaling::scale(int replicas, const Fleet& fleet) {
  TESON_TRY_VOID(check_scalable(*config_));
  const job::ClusterSection& cluster = config_->cluster;
  if (replicas < cluster.min_replicas) {
    return fail(ErrorKind::invalid,
                "expected at least cluster.min_replicas = {} replicas, found {}",
                cluster.min_replicas, replicas);
  }
  if (const int most = std::min(waves(), replicas_max); replicas > most) {
    return fail(ErrorKind::invalid,
                "expected at most {} replicas, found {}: each worker needs a lane, with "
                "batch.lanes = {} and cluster.shards = {}",
                most, replicas, config_->batch.lanes, cluster.shards);
  }
  if (nodes_ == 0 && gpus_per_node_ > 0 && replicas > cluster.replicas &&
      replicas * cluster.workers_per_replica() > gpus_per_node_) {
    return fail(ErrorKind::invalid, "{} replicas need {} GPUs, but the job has {} on its only host",
                replicas, replicas * cluster.workers_per_replica(), gpus_per_node_);
  }
  Scaling scaled = *this;
  scaled.replicas_ = replicas;
  if (const int fit = scaled.replicas_on(fleet);
      fleet.is_allocation && replicas > replicas_ && fit < replicas) {
    return fail(ErrorKind::invalid,
                "the job's nodes have room for {} replicas, and SLURM cannot add nodes "
                "to a running job. Run `teson host --join RUN` in another allocation "
                "first, or resume with more --nodes",
                fit);
  }
  replicas_ = replicas;
  return {};
}

Result<void> Scaling::drain(const std::string& host, const Fleet& fleet) {
  TESON_TRY_VOID(check_scalable(*config_));
  if (nodes_ == 0) {
    return fail(ErrorKind::invalid,
                "the job runs on one host, so its replicas have nowhere to go; stop it with Ctrl-C "
                "or SIGTERM, and resume it elsewhere");
  }
  Scaling after = *this;
  bool is_known = false;
  for (const std::string& each : fleet.hosts) {
    if (!names_host(host, each)) continue;
    is_known = true;
    after.drained_.insert(each);
  }
  if (!is_known) {
    return fail(ErrorKind::invalid, "the job has no host '{}'; its hosts: {}",
                console::printable(host), host_list({fleet.hosts.begin(), fleet.hosts.end()}));
  }
  const int needed = config_->cluster.min_replicas;
  if (const int fit = after.replicas_on(fleet); fit < needed && !fleet.may_borrow) {
    return fail(ErrorKind::invalid,
                "without '{}' there is room for {}; add a healthy host of another name "
                "first, with `teson host --join RUN`",
                host,
                fit == 0
                    ? "no replica"
                    : fmt::format("only {} of cluster.min_replicas = {} replicas", fit, needed));
  }
  drained_ = std::move(after.drained_);
  drained_names_.insert(host);
  return {};
}

std::vector<std::string> Scaling::drain_newcomers(const Fleet& fleet) {
  std::vector<std::string> newcomers;
  for (const std::string& host : fleet.hosts) {
    if (drained_names_.contains(host.substr(0, host.find('/'))) && drained_.insert(host).second)
      newcomers.push_back(host);
  }
  return newcomers;
}

Result<void> Scaling::undrain(const std::string& host) {
  std::erase_if(drained_names_, [&](const std::string& each) {
    return names_host(host, each) || names_host(each, host);
  });
  if (std::erase_if(drained_, [&](const std::string& each) { return names_host(host, each); }) > 0)
    return {};
  return fail(ErrorKind::invalid, "host '{}' is not drained; drained hosts: {}",
              console::printable(host), host_list(drained_));
}

void Scaling::forgo_one() {
  replicas_ = std::max(replicas_ - 1, config_->cluster.min_replicas);
}

Scaling::Commands Scaling::next(std::span<const Slot> slots, std::size_t free_places) const {
  using enum Slot::State;
  Commands commands;
  std::vector<std::size_t> staying;
  std::vector<std::size_t> evicted;
  int leaving = 0;
  const auto remove = [&](std::size_t slot) {
    if (slots[slot].is_busy) return;
    (slots[slot].state == down ? commands.vacate : commands.leave).push_back(slot);
  };
  for (std::size_t slot = 0; slot < slots.size(); ++slot) {
    if (slots[slot].state == vacant) continue;
    if (slots[slot].is_leaving) {
      ++leaving;
      remove(slot);
    } else {
      (slots[slot].is_drained && slots[slot].state >= starting ? evicted : staying).push_back(slot);
    }
  }
  // Those without the state go first, and then the highest numbers.
  std::ranges::stable_sort(staying, std::greater(),
                           [&](std::size_t slot) { return slots[slot].state; });
  for (; std::ssize(staying) > replicas_; staying.pop_back())
    remove(staying.back());

  const auto count = [&](Slot::State state) {
    return static_cast<int>(
        std::ranges::count(staying, state, [&](std::size_t slot) { return slots[slot].state; }));
  };
  // Replicas that are down keep their claim to a place, and those that leave keep their GPUs.
  const int present = static_cast<int>(staying.size());
  const int room = nodes_ == 0
                       ? replicas_ - present - leaving
                       : static_cast<int>(free_places) / config_->cluster.workers_per_replica() -
                             count(down) - count(spawning);
  // Below the minimum, a replica that finds no host makes the controller ask for others.
  const int short_of_quorum =
      config_->cluster.min_replicas - present - leaving - static_cast<int>(evicted.size());
  const int adding = std::min(replicas_ - present, std::max(room, short_of_quorum));
  for (std::size_t slot = 0; slot < slots_max() && std::ssize(commands.add) < adding; ++slot)
    if (slot >= slots.size() || slots[slot].state == vacant) commands.add.push_back(slot);

  // A drained host trains on until the successors that are on their way have the state.
  const bool awaits_successors = !commands.add.empty() || count(spawning) + count(starting) > 0;
  for (const std::size_t slot : evicted)
    if (!awaits_successors) remove(slot);
  for (const std::size_t slot : staying)
    if (slots[slot].state == training) commands.holders.push_back(slot);
  return commands;
}

JobSize Scaling::size_of(std::span<const Slot> slots) const {
  using enum Slot::State;
  JobSize size{.replicas = replicas_, .drained = {drained_.begin(), drained_.end()}};
  int staying = 0;
  for (const Slot& slot : slots) {
    if (slot.state == vacant || slot.is_stranded) continue;
    if (slot.state == training) ++size.training;
    if (slot.is_leaving || slot.is_drained) {
      ++size.leaving;
      continue;
    }
    ++staying;
    if (slot.state != training) ++size.starting;
  }
  size.leaving += std::max(0, staying - replicas_);
  (nodes_ > 0 ? size.waiting : size.starting) += std::max(0, replicas_ - staying);
  return size;
}

}  // namespace teson::controller
