#include "teson/controller/control/hosts.h"

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <optional>
#include <utility>

#include <fmt/format.h>

#include "teson/base/clock.h"
#include "teson/base/counted.h"
#include "teson/base/file.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/timeouts.h"
#include "teson/hosts/health/deep_check_coordinator.h"
#include "teson/hosts/health/fabric_check.h"
#include "teson/hosts/installed_torch.h"
#include "teson/hosts/launchers/host_launch.h"
#include "teson/hosts/local_gpus.h"
#include "teson/hosts/programs.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/model_kind.h"
#include "teson/net/socket.h"

namespace teson::controller {
namespace {

// After a takeover, the agents that are left run already.
constexpr Duration rejoin_max = std::chrono::seconds(30);

// The ranks of `teson torchrun` do not use our libtorch, so only their own torch can judge the
// GPUs. It also judges them for `teson launch` where our worker cannot run.
std::string admission_python(const hosts::HostsWanted& wanted, const job::Config& config) {
  if (recovery_policy(config).owns_ranks &&
      (!job::is_script(config) || hosts::torch_library_path()))
    return "";
  if (wanted.container) return config.model.python;
  return hosts::model_python(config).value_or(config.model.python);
}

// 0: others may come at any time.
int expected_hosts(const hosts::HostsWanted& wanted) {
  const int nodes = hosts::own_launcher().nodes();
  const bool is_on_each_node = wanted.has_local_agent && nodes >= wanted.count;
  return hosts::uses_allocation(wanted) || is_on_each_node ? nodes
                                                           : static_cast<int>(wanted.names.size());
}

}  // namespace

// A host passes the built-in checks and then the deep check, and gets what workers read.
std::function<void(const actor::Host&)> Hosts::open_checks(const job::RunFolder& folder,
                                                           const job::Config& config,
                                                           const net::Address& address,
                                                           const Events& events) {
  const auto admit = [roster = roster_, copies = std::weak_ptr(copies_)](const actor::Host& host) {
    roster->settle(host.name(), hosts::HostRoster::State::admitted);
    if (const auto living = copies.lock()) living->add(host);
  };
  if (wanted_.health == hosts::HealthMode::ignore) {
    return [roster = roster_, admit](const actor::Host& host) {
      roster->add(host);
      admit(host);
    };
  }
  hosts::HealthWatch::Events watched{admit, events.sick, {}, events.say, events.recovered};
  if (!wanted_.deep_check.command.empty()) {
    deep_check_ended_ = events.deep_check_ended;
    deep_checks_ = std::make_shared<hosts::DeepCheckCoordinator>(
        system_, wanted_.deep_check,
        std::max(expected_hosts(wanted_), wanted_.count + wanted_.spares),
        hosts::DeepCheckCoordinator::Events{events.say, events.failed_deep_check,
                                            events.recovered});
    // The hosts that rejoin after a takeover have been checked, and may still run their old ranks.
    const Instant checks_from = wanted_.is_takeover ? now() + rejoin_max : Instant();
    watched = hosts::with_deep_check(std::move(watched), deep_checks_, checks_from);
  }
  watched.rejected = [roster = roster_, examined = watched.examined, events,
                      acts = wanted_.health == hosts::HealthMode::act](const actor::Host& host,
                                                                       const std::string& reason) {
    events.rejected(host.name(), reason);
    acts ? roster->settle(host.name(), hosts::HostRoster::State::rejected) : examined(host);
  };
  const int gpus =
      config.train.device == job::DeviceKind::cuda ? std::max(wanted_.gpus_per_node, 1) : 0;
  watch_ = std::make_shared<hosts::HealthWatch>(
      system_, folder.paths().dir.string(), gpus, admission_python(wanted_, config),
      hosts::scheduler_of(wanted_),
      gpus > 0 && wanted_.count > 1 ? hosts::nccl_settings(address, wanted_.interface)
                                    : std::vector<std::string>(),
      std::move(watched));
  return [roster = roster_, watch = std::weak_ptr(watch_)](const actor::Host& host) {
    roster->add(host);
    if (const auto living = watch.lock()) living->add(host);
  };
}

Result<std::unique_ptr<Hosts>> Hosts::open(actor::System& system, const hosts::HostsWanted& wanted,
                                           const job::RunFolder& folder, const job::Config& config,
                                           const std::set<std::string>& excluded, Events events) {
  std::unique_ptr<Hosts> hosts(new Hosts(system, wanted, folder.paths().controller()));
  TESON_TRY(const auto address, hosts::listen_address(wanted));
  // A replicated actor's checkpoint is of no use without its journal, which only this host has.
  const bool adopts = !wanted.start_anew && !wanted.are_borrowed && !job::has_begun(folder.paths());
  hosts->copies_ = std::make_shared<FolderCopies>(folder.paths(), config, adopts, wanted.keeps,
                                                  wanted.count, events.say);
  hosts->roster_ = std::make_shared<hosts::HostRoster>(
      expected_hosts(wanted),
      wanted.is_takeover ? rejoin_max : Timeouts(config).quorum.long_wait());
  const auto joined = hosts->open_checks(folder, config, address, events);
  TESON_TRY(hosts->address_,
            system.listen({.address = address,
                           .secret = folder.secret(),
                           .on_joined = joined,
                           .expected_peers = static_cast<std::size_t>(config.cluster.workers())}));
  TESON_TRY_VOID(write_file_atomic(hosts->address_file_, hosts->address_.to_string()));
  auto commands =
      hosts::agent_commands(wanted, folder.paths(), config.run.name,
                            fmt::format("{} {}", hosts->address_.to_string(), folder.secret()),
                            hosts::program_folder(), excluded);
  if (wanted.are_borrowed) return hosts;
  events.say(fmt::format(
      "waiting for {} at {}{}", counted(wanted.count, "machine"), hosts->address_.to_string(),
      commands.empty() && !hosts::own_launcher().keeps_processes()
          ? fmt::format(". Start on each: {} host --join {}",
                        (hosts::program_folder() / "teson").string(), folder.paths().dir.string())
          : ""));
  hosts->agents_ = std::make_unique<hosts::Agents>(std::move(commands), std::move(events.say),
                                                   std::move(events.cancelled));
  return hosts;
}

Hosts::~Hosts() {
  std::error_code code;
  std::filesystem::remove(address_file_, code);
}

Result<net::Address> Hosts::free_port() const {
  TESON_TRY(const auto wanted, net::Address::tcp(address_.host(), 0, address_.encrypted()));
  TESON_TRY(const auto listener, net::Listener::listen(wanted, {.has_secret = true}));
  return listener.address();
}

hosts::HostCensus Hosts::census(const std::function<bool(const std::string&)>& is_unhealthy) {
  hosts::HostCensus census = roster_->census(is_unhealthy);
  // salloc grants up to `spares` more nodes than were asked for, and their agents start together.
  const int granted = census.admitted + census.rejected;
  if (wanted_.from_here && granted >= wanted_.count) census.expected = granted;
  // The job waits in the queue, and would only lose its place by asking anew.
  census.may_grow |= wanted_.from_here && census.admitted == 0 && census.bad.empty();
  return census;
}

std::optional<actor::Host> Hosts::evaluation_host(bool needs_gpu) const {
  // In the controller's container, an evaluation that runs out of memory would kill it too.
  if (hosts::own_launcher().keeps_processes()) {
    if (auto own = roster_->find(hosts::own_launcher().node_name())) return own;
    return needs_gpu ? roster_->newest() : std::nullopt;
  }
  if (wanted_.container) return roster_->newest();
  // This may be a login node without GPUs.
  return needs_gpu && !hosts::has_gpu_driver() ? roster_->newest() : std::nullopt;
}

bool Hosts::start_deep_check(const std::string& host) {
  const auto found = roster_->find(host);
  if (!deep_checks_ || !found || found->is_gone()) return false;
  deep_checks_->check(*found, std::bind_front(deep_check_ended_, host));
  return true;
}

Result<actor::HostMesh> Hosts::joined(int count) {
  auto machines = system_.wait_hosts(static_cast<std::size_t>(count), now());
  if (machines) copies_->begin();
  return machines;
}

}  // namespace teson::controller
