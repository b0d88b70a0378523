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

#include "teson/base/counted.h"
#include "teson/base/file.h"
#include "teson/base/random.h"
#include "teson/cluster/admin_client.h"
#include "teson/cluster/launchers/slurm.h"
#include "teson/cluster/programs.h"
#include "teson/console/output.h"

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
               .on_host_lost =
                   [this](const std::string& why) {
                     const std::lock_guard lock(mutex_);
                     if (output_) say(why);
                   },
               .host_heartbeat_advice = heartbeat_advice}) {}

Result<std::unique_ptr<Owner>> Owner::open(const fs::path& folder, const std::string& script,
                                           std::string secret, Duration heartbeat,
                                           OnFailure on_failure) {
  TESON_TRY_VOID(make_folders(folder));
  const fs::path mark = folder / cluster::script_file_name;
  std::error_code code;
  if (!fs::is_empty(folder, code) && !fs::is_regular_file(mark, code))
    return fail(ErrorKind::invalid, "'{}' holds other files", folder.string());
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
  TESON_TRY(const auto base, job::socket_base({}));
  TESON_TRY(owner->sockets_, job::make_socket_folder(base));
  TESON_TRY_VOID(write_file_atomic(owner->paths_.sockets_file(), owner->sockets_.path.string()));
  TESON_TRY(const auto admin,
            net::Address::unix_path(job::admin_socket(owner->paths_).value_or("")));
  TESON_TRY_VOID(owner->system_.serve_admin(admin));
  return owner;
}

Result<Owner::Launched> Owner::launch(cluster::HostsWanted wanted, SparePolicy policy,
                                      const fs::path& programs, const std::string& python) {
  const int given =
      wanted.names.empty() ? cluster::slurm_nodes() : static_cast<int>(wanted.names.size());
  if (wanted.count == 0 && given == 0) {
    if (wanted.spares > 0) return fail(ErrorKind::invalid, "--spares needs --nodes or --hosts");
    return Launched{0, "127.0.0.1"};
  }
  if (wanted.count == 0) wanted.count = std::max(given - wanted.spares, 1);
  const bool has_launcher = !wanted.names.empty() || wanted.uses_allocation();
  if (has_launcher && wanted.count + wanted.spares > given) {
    return fail(ErrorKind::invalid,
                "--nodes {} and --spares {} are more than the {} of --hosts or this SLURM job",
                wanted.count, wanted.spares, given);
  }
  if (has_launcher) wanted.spares = given - wanted.count;
  wanted.from_here = !has_launcher && wanted.listen.empty();
  if (wanted.from_here && !cluster::can_submit_to_slurm())
    return fail(ErrorKind::invalid,
                "--nodes: there is no SLURM here; add --hosts, --listen or --on kubernetes");
  const bool by_hand = !has_launcher && !wanted.from_here;
  const char* const shared = std::getenv(cluster::secret_variable);
  if (by_hand && (shared == nullptr || shared != secret_))
    return fail(ErrorKind::invalid,
                "--listen: set TESON_JOB_SECRET, here and for each `teson host --join`");

  TESON_TRY(const auto bind, cluster::listen_address(wanted));
  const std::lock_guard lock(mutex_);
  hosts_.emplace(wanted.count, policy, say);
  if (wanted.health != cluster::HealthMode::ignore) {
    const auto spares = by_hand ? std::nullopt : std::optional<std::size_t>(wanted.spares);
    health_ = std::make_shared<cluster::HealthWatch>(
        system_, paths_.dir.string(), wanted.gpus_per_node, python,
        wanted.from_here || wanted.uses_allocation(), std::vector<std::string>(),
        health_events(wanted.health == cluster::HealthMode::act, spares));
  }
  const auto joined = [this, health = std::weak_ptr(health_)](const actor::Host& host) {
    if (const auto watch = health.lock()) return watch->add(host);
    admit(host);
  };
  TESON_TRY(const auto address,
            system_.listen({.address = bind, .secret = secret_, .on_joined = joined}));
  say(fmt::format("waiting for {} at {}", counted(wanted.count, "host"), address.to_string()));
  auto commands = cluster::agent_commands(wanted, paths_, paths_.dir.stem().string(),
                                          address.to_string() + " " + secret_, programs);
  launchers_ = std::make_unique<cluster::Agents>(std::move(commands), say, [this] {
    const std::lock_guard cancelling(mutex_);
    hosts_error_ = Error{ErrorKind::aborted, "the SLURM job of the hosts was cancelled"};
  });
  return Launched{wanted.count, address.host()};
}

// Without a number of spares, further agents may join at any time.
cluster::HealthWatch::Events Owner::health_events(bool acts, std::optional<std::size_t> spares) {
  const auto sick = [this, acts](const std::string& name, const std::string& reason,
                                 bool is_order) {
    const std::lock_guard lock(mutex_);
    say(fmt::format("host '{}' is unhealthy: {}", name, reason));
    if (acts || is_order) hosts_->set_unhealthy(name);
  };
  const auto rejected = [this, acts, spares](const actor::Host& host, const std::string& reason) {
    const auto problem =
        fmt::format("host '{}' failed the admission check: {}", host.name(), reason);
    say(problem);
    if (!acts) return admit(host);
    const std::lock_guard lock(mutex_);
    rejected_.insert(host.name());
    if (spares && rejected_.size() > *spares)
      hosts_error_ =
          Error{ErrorKind::failed, problem + "; too few hosts are left, so add --spares"};
  };
  const auto recovered = [this](const std::string& name) {
    const std::lock_guard lock(mutex_);
    hosts_->set_healthy(name);
  };
  return {std::bind_front(&Owner::admit, this), sick, rejected, say, recovered};
}

void Owner::admit(const actor::Host& host) {
  const auto files = host.spawn<cluster::HostFiles>("teson.files");
  const auto made = cluster::FarFiles(files).make_folder(spool_folder());
  const std::lock_guard lock(mutex_);
  if (made) {
    host.use();
    hosts_->add({host, files});
  } else if (!host.is_gone()) {
    hosts_error_ = made.error().in(
        fmt::format("host '{}' needs the run folder (TESON_ACTOR_DIR)", host.name()));
    if (hosts_->is_complete()) say(hosts_error_->message);
  }
}

Result<bool> Owner::have_hosts_joined() {
  const std::lock_guard lock(mutex_);
  if (!hosts_ || hosts_->is_complete()) return true;
  if (hosts_error_) return Failure(*hosts_error_);
  return false;
}

Result<HostPool::Agents> Owner::hosts_for(const Procs& wanted) {
  const std::lock_guard lock(mutex_);
  if (!output_) return fail(ErrorKind::aborted, "the program is ending");
  if (wanted.hosts) {
    TESON_TRY(const auto region, actor::Region::make(*wanted.hosts));
    return hosts_.value().choose(region);
  }
  if (wanted.beside == 0) return HostPool::Agents(1);
  if (!members_.contains(wanted.beside))
    return fail(ErrorKind::disconnected, "the process that called this_host() has been stopped");
  return HostPool::Agents{members_.at(wanted.beside).agent};
}

Result<actor::ProcMesh> Owner::start(const Procs& wanted, const HostPool::Agents& agents,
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
  mesh->on_failure([this, procs, name = wanted.name](const actor::ProcExit& exit) {
    on_failure_(procs[exit.rank].first, 0, exit.describe(name));
    const std::lock_guard ending(mutex_);
    if (output_) output_->end(procs[exit.rank].first);
  });
  return procs;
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
  auto health = std::move(health_);
  lock.unlock();
  health.reset();
  stop_together(meshes, grace);
  output.reset();
  launchers.reset();
  std::error_code code;
  fs::remove(paths_.sockets_file(), code);
  fs::remove_all(spool_folder(), code);
  job::remove_socket_folder(sockets_.path);
  job::remove_stale_socket_folders(sockets_.path.parent_path());
}

}  // namespace teson::python
