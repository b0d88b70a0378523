#include "python/actors/owner.h"

#include <algorithm>
#include <csignal>
#include <cstdlib>
#include <future>
#include <mutex>
#include <set>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/base/counted.h"
#include "teson/base/file.h"
#include "teson/base/random.h"
#include "teson/console/output.h"
#include "teson/controller/admin/admin_client.h"
#include "teson/hosts/launchers/host_launch.h"
#include "teson/hosts/programs.h"
#include "teson/job/private_folder.h"

namespace teson::python {
namespace {
namespace fs = std::filesystem;

using Meshes = std::set<std::shared_ptr<actor::ProcMesh>>;

constexpr Duration stop_grace = std::chrono::seconds(5);
// A proc that moves gigabytes on a busy machine can be silent for seconds. Its heartbeat need not
// be fast: its parent reports a crash at once, and its agent's heartbeat reveals a lost host.
constexpr int proc_heartbeat_factor = 10;
constexpr const char* heartbeat_advice = "; if it is only slow, raise `teson run --heartbeat`";

void say(const std::string& line) {
  console::tell("teson: {}\n", line);
}

void stop_together(const Meshes& meshes, Duration grace) {
  const Instant until = now() + grace;
  std::vector<std::future<void>> stops;
  for (const auto& mesh : meshes)
    stops.push_back(std::async(std::launch::async, [mesh] { mesh->stop(); }));
  for (const auto& stop : stops)
    stop.wait_until(until);
  for (const auto& mesh : meshes) {
    for (std::size_t rank = 0; rank < mesh->size(); ++rank)
      (void)mesh->kill(rank, SIGKILL);
  }
}

}  // namespace

Owner::Owner(const fs::path& folder, std::string secret, Duration heartbeat, OnFailure on_failure)
    : paths_{folder},
      secret_(std::move(secret)),
      heartbeat_(heartbeat),
      on_failure_(std::move(on_failure)),
      system_({.mailbox = mailbox_limits,
               .on_actor_failure =
                   [this](const actor::ActorFailure& failure) {
                     on_failure_(failure.proc, failure.actor,
                                 fmt::format("{}\n(in {})", failure.error.message, failure.where));
                   },
               .on_unhandled = say,
               .host_heartbeat = heartbeat,
               .on_host_lost = std::bind_front(&Owner::on_host_lost, this),
               .host_heartbeat_advice = heartbeat_advice}) {}

Result<std::unique_ptr<Owner>> Owner::open(const fs::path& folder, const std::string& script,
                                           std::string secret, Duration heartbeat,
                                           OnFailure on_failure) {
  TESON_TRY_VOID(job::make_own_folder(folder));
  const fs::path mark = folder / controller::script_file_name;
  std::error_code code;
  if (!fs::is_empty(folder, code) && !fs::is_regular_file(mark, code))
    return fail(ErrorKind::invalid, "'{}' holds other files", folder.string());
  job::close_to_others(folder);
  TESON_TRY_VOID(open_file(mark, O_WRONLY | O_CREAT));
  TESON_TRY(auto lock, job::RunLock::take(folder, "lock", folder, "use another folder"));
  TESON_TRY_VOID(write_file_atomic(mark, script + "\n"));
  std::unique_ptr<Owner> owner(
      new Owner(folder, std::move(secret), heartbeat, std::move(on_failure)));
  owner->lock_ = std::move(lock);
  for (const fs::path& part : {owner->paths_.logs(), owner->spool_folder()}) {
    fs::remove_all(part, code);
    TESON_TRY_VOID(make_folders(part));
  }
  fs::remove_all(folder / controller::replicated_folder_name, code);
  TESON_TRY(const auto base, job::socket_base({}));
  TESON_TRY(owner->sockets_, job::make_socket_folder(base));
  TESON_TRY_VOID(write_file_atomic(owner->paths_.sockets_file(), owner->sockets_.path.string()));
  TESON_TRY(const auto admin,
            net::Address::unix_path(job::admin_socket(owner->paths_).value_or("")));
  TESON_TRY_VOID(owner->system_.serve_admin(admin));
  return owner;
}

Result<Owner::Launched> Owner::launch(hosts::HostsWanted wanted, SparePolicy policy,
                                      const fs::path& programs, const std::string& python) {
  const int given =
      wanted.names.empty() ? hosts::own_launcher().nodes() : static_cast<int>(wanted.names.size());
  if (wanted.count == 0 && given == 0) {
    if (wanted.spares > 0) return fail(ErrorKind::invalid, "--spares needs --nodes or --hosts");
    return Launched{0, "127.0.0.1"};
  }
  if (wanted.count == 0) wanted.count = std::max(given - wanted.spares, 1);
  const bool has_launcher = !wanted.names.empty() || hosts::uses_allocation(wanted);
  if (has_launcher && wanted.count + wanted.spares > given) {
    return fail(ErrorKind::invalid,
                "--nodes {} and --spares {} are more than the {} of --hosts or this SLURM job",
                wanted.count, wanted.spares, given);
  }
  if (has_launcher) wanted.spares = given - wanted.count;
  wanted.from_here = !has_launcher && wanted.listen.empty();
  if (wanted.from_here && !hosts::batch_launcher())
    return fail(ErrorKind::invalid,
                "--nodes: there is no SLURM here; add --hosts, --listen or --on kubernetes");
  const bool by_hand = !has_launcher && !wanted.from_here;
  const char* const shared = std::getenv(hosts::secret_variable);
  if (by_hand && (shared == nullptr || shared != secret_))
    return fail(ErrorKind::invalid,
                "--listen: set TESON_JOB_SECRET, here and for each `teson host --join`");

  TESON_TRY(const auto bind, hosts::listen_address(wanted));
  HostPool::Options options = pool_options(wanted, std::move(policy), python);
  if (wanted.from_here || hosts::uses_allocation(wanted))
    options.scheduler = hosts::scheduler_of(wanted);
  if (by_hand) options.spares.reset();
  const auto hosts = std::make_shared<HostPool>(system_, std::move(options));
  const std::lock_guard lock(mutex_);
  TESON_TRY(const auto address, listen(bind));
  pools_[""] = hosts;
  say(fmt::format("waiting for {} at {}", counted(wanted.count, "host"), address.to_string()));
  auto commands = hosts::agent_commands(wanted, paths_, paths_.dir.stem().string(),
                                        address.to_string() + " " + secret_, programs);
  launchers_ = std::make_unique<hosts::Agents>(std::move(commands), say, [hosts] {
    hosts->give_up({ErrorKind::aborted, "the SLURM job of the hosts was cancelled"});
  });
  return Launched{wanted.count, address.host()};
}

Result<std::string> Owner::attach(Allocation allocation, const std::string& python) {
  const std::string& folder = allocation.folder;
  const hosts::HostsWanted& wanted = allocation.hosts;
  std::unique_lock lock(mutex_);
  if (!output_) return fail(ErrorKind::aborted, "the program is ending");
  if (attached_.contains(folder)) return address_->host();
  lock.unlock();

  auto taken = job::RunLock::take(folder, "lock", folder,
                                  "request other hosts with job.state(cached_path=None)");
  if (!taken) return Failure(taken.error().in("only one program at a time can use an allocation"));
  TESON_TRY(const auto bind, allocation.is_local ? net::Address::tcp("127.0.0.1", 0, wanted.encrypt)
                                                 : hosts::listen_address(wanted));
  HostPool::Options options = pool_options(wanted, std::move(allocation.policy), python);
  options.scheduler = allocation.scheduler;
  const auto hosts = std::make_shared<HostPool>(system_, std::move(options));
  const std::lock_guard adding(mutex_);
  TESON_TRY(const auto address, listen(bind));
  TESON_TRY_VOID(hosts::write_attachment(
      folder, {address.to_string(), secret_, std::move(allocation.variables)}));
  pools_[folder] = hosts;
  attached_[folder].lock = std::move(*taken);
  return address.host();
}

void Owner::detach(const std::string& folder) {
  std::unique_lock lock(mutex_);
  const auto attached = attached_.extract(folder);
  if (attached.empty()) return;
  const auto hosts = pools_.extract(folder);
  hosts::remove_attachment(folder);
  for (const auto& [host, member] : attached.mapped().agents) {
    if (host.is_gone()) continue;
    dismissed_.insert(host.name());
    (void)member.cast<&hosts::AllocationMember::dismiss>();
  }
  // The pool's destructor waits for its threads.
  lock.unlock();
}

Result<std::shared_ptr<HostPool>> Owner::pool(const std::string& name) {
  const std::lock_guard lock(mutex_);
  if (!output_) return fail(ErrorKind::aborted, "the program is ending");
  if (pools_.contains(name)) return pools_.at(name);
  return fail(ErrorKind::invalid, "the job of these hosts was killed; call job.state() again");
}

HostPool::Options Owner::pool_options(const hosts::HostsWanted& wanted, SparePolicy policy,
                                      const std::string& python) const {
  return {.count = static_cast<std::size_t>(wanted.count),
          .spares = static_cast<std::size_t>(wanted.spares),
          .policy = std::move(policy),
          .health = wanted.health,
          .deep_check = wanted.deep_check,
          .gpus_per_node = wanted.gpus_per_node,
          .python = python,
          .run_folder = paths_.dir,
          .spool_folder = spool_folder(),
          .say = say};
}

Result<net::Address> Owner::listen(const net::Address& wanted) {
  if (address_ && (!address_->is_loopback() || wanted.is_loopback())) return *address_;
  const auto joined = std::bind_front(&Owner::on_joined, this);
  TESON_TRY(address_, system_.listen({.address = wanted, .secret = secret_, .on_joined = joined}));
  return *address_;
}

void Owner::on_joined(const actor::Host& host) {
  const auto member = host.spawn<hosts::AllocationMember>("teson.member");
  const auto place =
      member.call<&hosts::AllocationMember::place>().wait().value_or(hosts::AllocationPlace());
  std::unique_lock lock(mutex_);
  if (!pools_.contains(place.folder)) {
    (void)member.cast<&hosts::AllocationMember::dismiss>();
    return;
  }
  const auto hosts = pools_.at(place.folder);
  const bool is_ranked = !place.folder.empty();
  if (is_ranked) attached_.at(place.folder).agents.emplace_back(host, member);
  lock.unlock();
  hosts->add(host, is_ranked ? std::optional<std::size_t>(place.rank) : std::nullopt);
}

void Owner::on_host_lost(const std::string& why) {
  const std::lock_guard lock(mutex_);
  const auto expected = std::ranges::find_if(
      dismissed_, [&](const std::string& name) { return contains(why, "host '" + name + "'"); });
  if (expected != dismissed_.end()) {
    dismissed_.erase(expected);
  } else if (output_) {
    say(why);
  }
}

std::set<std::string> Owner::occupied_hosts() {
  const std::lock_guard lock(mutex_);
  std::set<std::string> names;
  for (const auto& [proc, member] : members_)
    if (member.agent && !member.has_crashed) names.insert(member.agent->host.name());
  return names;
}

void Owner::on_crash(std::uint64_t proc, const std::string& pool) {
  const std::lock_guard lock(mutex_);
  const auto member = members_.find(proc);
  if (member == members_.end() || !member->second.agent) return;
  member->second.has_crashed = true;
  if (pools_.contains(pool)) pools_.at(pool)->suspect(member->second.agent->host);
}

Result<HostPlaces::Agents> Owner::hosts_for(const Procs& wanted) {
  if (wanted.hosts) {
    TESON_TRY(const auto region, actor::Region::make(*wanted.hosts));
    TESON_TRY(const auto hosts, pool(wanted.pool));
    return hosts->choose(region, wanted.may_share, occupied_hosts());
  }
  const std::lock_guard lock(mutex_);
  if (!output_) return fail(ErrorKind::aborted, "the program is ending");
  if (wanted.beside == 0) return HostPlaces::Agents(1);
  if (!members_.contains(wanted.beside))
    return fail(ErrorKind::disconnected, "the process that called this_host() has been stopped");
  return HostPlaces::Agents{members_.at(wanted.beside).agent};
}

Result<actor::ProcMesh> Owner::start(const Procs& wanted, const HostPlaces::Agents& agents,
                                     actor::ProcOptions options) {
  const auto& first = agents.front();
  options.environment = [this, first, all = wanted.environments](const actor::ProcPlace& place) {
    auto environment = all[place.rank % all.size()];
    // The secret never crosses the network: an agent gives its own to its procs.
    if (!first) environment["TESON_ACTOR_SECRET"] = secret_;
    return environment;
  };
  if (!wanted.hosts) {
    actor::Host host = first ? first->host : actor::this_host(system_);
    return host.spawn_procs(wanted.per_host, std::move(options));
  }
  std::vector<actor::Host> hosts;
  for (const auto& agent : agents)
    hosts.push_back(agent->host);
  TESON_TRY(const auto region, actor::Region::make(*wanted.hosts));
  auto mesh =
      actor::HostMesh::of(hosts, region.shape()).spawn_procs(wanted.per_host, std::move(options));
  // The runtime has then put that host's ranks on the others, which only the pool may decide.
  if (std::ranges::any_of(hosts, &actor::Host::is_gone))
    return fail(ErrorKind::disconnected, "a host was lost while procs were starting");
  return mesh;
}

Result<Owner::Started> Owner::spawn(const Procs& wanted) {
  TESON_TRY(const auto agents, hosts_for(wanted));
  if (agents.empty()) return Started();
  const auto spool = [folder = spool_folder(), mesh = entropy64()](const actor::ProcPlace& place) {
    return folder / fmt::format("{:016x}-{}", mesh, place.rank);
  };
  const auto arguments = [command = wanted.command](const actor::ProcPlace&) {
    return std::vector(command.begin() + 1, command.end());
  };
  auto started = start(wanted, agents,
                       {.name = wanted.name,
                        .program = wanted.command.at(0),
                        .arguments = arguments,
                        .log_file = spool,
                        .heartbeat = proc_heartbeat_factor * heartbeat_,
                        .heartbeat_advice = heartbeat_advice});
  if (!started) {
    // A supervisor may hear of a proc's death before its host counts as lost.
    const Error& error = started.error();
    const bool is_unreachable =
        error.kind == ErrorKind::disconnected || error.kind == ErrorKind::timed_out;
    if (!wanted.hosts || !is_unreachable) return Failure(error);
    say(error.message + "; trying again");
    return Started();
  }
  const auto mesh = std::make_shared<actor::ProcMesh>(std::move(*started));
  Started procs;
  const std::lock_guard lock(mutex_);
  if (!output_) return fail(ErrorKind::aborted, "the program is ending");
  for (std::size_t rank = 0; rank < mesh->size(); ++rank) {
    const std::uint64_t proc = mesh->proc(rank);
    procs.emplace_back(proc, mesh->host(rank));
    const auto& agent = agents[rank / wanted.per_host.ranks()];
    members_.emplace(proc, Member{mesh, agent});
    const fs::path log = paths_.logs() / fmt::format("{}.{}.log", wanted.name, rank);
    // `teson logs --follow` shows the files that exist when it starts.
    (void)open_file(log, O_WRONLY | O_CREAT);
    output_->add({.proc = proc,
                  .label = fmt::format("{} {}", wanted.name, rank),
                  .spool = spool({.rank = rank}),
                  .log = log,
                  .agent = agent ? std::optional(agent->files) : std::nullopt});
  }
  mesh->on_failure(
      [this, procs, name = wanted.name, pool = wanted.pool](const actor::ProcExit& exit) {
        on_crash(procs[exit.rank].first, pool);
        on_failure_(procs[exit.rank].first, 0, exit.describe(name));
        const std::lock_guard ending(mutex_);
        if (output_) output_->end(procs[exit.rank].first);
      });
  return procs;
}

Result<Owner::Output> Owner::adopt_run(const std::string& name, const fs::path& run,
                                       std::uint64_t beside) {
  TESON_TRY(const auto agents, hosts_for({.beside = beside}));
  const fs::path link = paths_.dir / controller::replicated_folder_name / name;
  TESON_TRY_VOID(make_folders(link.parent_path()));
  std::error_code code;
  fs::remove(link, code);
  fs::create_directory_symlink(run, link, code);
  if (code) return fail_errno("link", link, code.value());
  const fs::path log = paths_.logs() / fmt::format("{}.0.log", name);
  (void)open_file(log, O_WRONLY | O_CREAT);
  const std::uint64_t number = entropy64() | std::uint64_t{1} << 63;  // no proc has it
  const fs::path spool = spool_folder() / fmt::format("{:016x}", number);
  const std::lock_guard lock(mutex_);
  if (!output_) return fail(ErrorKind::aborted, "the program is ending");
  output_->add({.proc = number,
                .label = name + " 0",
                .spool = spool,
                .log = log,
                .agent = agents.front() ? std::optional(agents.front()->files) : std::nullopt});
  return Output{number, spool};
}

void Owner::end_output(std::uint64_t number) {
  const std::lock_guard lock(mutex_);
  if (output_) output_->end(number);
}

void Owner::stop(const std::vector<std::uint64_t>& procs) {
  Meshes meshes;
  std::unique_lock lock(mutex_);
  for (const std::uint64_t proc : procs)
    if (members_.contains(proc)) meshes.insert(members_.at(proc).mesh);
  lock.unlock();
  stop_together(meshes, stop_grace);
  // The lock goes first: a mesh's destructor waits for the supervision thread, which takes it too.
  lock.lock();
  std::erase_if(members_, [&](const auto& entry) {
    if (!meshes.contains(entry.second.mesh)) return false;
    if (output_) output_->end(entry.first);
    return true;
  });
}

void Owner::close(Duration grace) {
  Meshes meshes;
  std::unique_lock lock(mutex_);
  for (const auto& [proc, member] : members_)
    meshes.insert(member.mesh);
  auto output = std::move(output_);
  auto launchers = std::move(launchers_);
  auto pools = std::exchange(pools_, {});
  lock.unlock();
  for (const auto& [name, hosts] : pools)
    hosts->stop_watching();
  stop_together(meshes, grace);
  output.reset();
  launchers.reset();
  for (const auto& [name, hosts] : pools)
    detach(name);
  std::error_code code;
  fs::remove(paths_.sockets_file(), code);
  fs::remove_all(spool_folder(), code);
  job::remove_socket_folder(sockets_.path);
  job::remove_stale_socket_folders(sockets_.path.parent_path());
}

}  // namespace teson::python
