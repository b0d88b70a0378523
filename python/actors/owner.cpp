#include "python/actors/owner.h"

#include <csignal>
#include <cstdlib>
#include <future>
#include <mutex>
#include <set>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>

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

void say(const std::string& line) {
  console::tell(fmt::format("teson: {}\n", line));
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

Owner::Owner(const fs::path& folder, std::string secret, OnFailure on_failure)
    : paths_{folder},
      secret_(std::move(secret)),
      on_failure_(std::move(on_failure)),
      system_({.mailbox = mailbox_limits,
               .on_actor_failure =
                   [this](const actor::ActorFailure& failure) {
                     on_failure_(failure.proc, failure.actor,
                                 fmt::format("{}\n(in {})", failure.error.message, failure.where));
                   },
               .on_unhandled = say,
               .on_host_lost =
                   [this](const std::string& why) {
                     const std::lock_guard lock(mutex_);
                     if (output_) say(why);
                   }}) {}

Result<std::unique_ptr<Owner>> Owner::open(const fs::path& folder, const std::string& script,
                                           std::string secret, OnFailure on_failure) {
  TESON_TRY_VOID(make_folders(folder));
  const fs::path mark = folder / cluster::script_file_name;
  std::error_code code;
  if (!fs::is_empty(folder, code) && !fs::is_regular_file(mark, code))
    return fail(ErrorKind::invalid, fmt::format("'{}' holds other files", folder.string()));
  TESON_TRY_VOID(open_file(mark, O_WRONLY | O_CREAT));
  TESON_TRY(auto lock, job::RunLock::take(folder, "lock", folder, "use another folder"));
  TESON_TRY_VOID(write_file_atomic(mark, script + "\n"));
  std::unique_ptr<Owner> owner(new Owner(folder, std::move(secret), std::move(on_failure)));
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

Result<int> Owner::launch(cluster::HostsWanted wanted, const fs::path& programs) {
  const int allocated = cluster::slurm_nodes();
  if (wanted.count == 0)
    wanted.count = wanted.names.empty() ? allocated : static_cast<int>(wanted.names.size());
  if (wanted.count == 0) return 0;
  if (wanted.uses_allocation() && wanted.count > allocated) {
    return fail(ErrorKind::invalid, fmt::format("--nodes {} are more than the {} of this SLURM job",
                                                wanted.count, allocated));
  }
  const bool has_launcher = !wanted.names.empty() || wanted.uses_allocation();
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
  TESON_TRY(const auto address,
            system_.listen({.address = bind,
                            .secret = secret_,
                            .on_joined = std::bind_front(&Owner::welcome, this)}));
  say(fmt::format("waiting for {} host{} at {}", wanted.count, wanted.count == 1 ? "" : "s",
                  address.to_string()));
  auto commands = cluster::agent_commands(wanted, paths_, paths_.dir.stem().string(),
                                          address.to_string() + " " + secret_, programs);
  const std::lock_guard lock(mutex_);
  hosts_wanted_ = wanted.count;
  launchers_ = std::make_unique<cluster::Agents>(std::move(commands), say, [this] {
    const std::lock_guard cancelling(mutex_);
    hosts_error_ = Error{ErrorKind::aborted, "the SLURM job of the hosts was cancelled"};
  });
  return wanted.count;
}

void Owner::welcome(const actor::Host& host) {
  const auto files = host.spawn<cluster::HostFiles>("teson.files");
  const auto made = cluster::FarFiles(files).make_folder(spool_folder());
  const std::lock_guard lock(mutex_);
  if (made) {
    agents_.insert_or_assign(host.name(), std::make_shared<Agent>(Agent{host, files}));
    host.use();
  } else if (!host.is_gone()) {
    hosts_error_ = made.error().in(
        fmt::format("host '{}' needs the run folder (TESON_ACTOR_DIR)", host.name()));
  }
}

Result<bool> Owner::wait_for_hosts(Instant until) {
  std::unique_lock lock(mutex_);
  if (hosts_) return true;
  if (hosts_error_) return Failure(*hosts_error_);
  const auto count = static_cast<std::size_t>(hosts_wanted_);
  lock.unlock();
  auto joined = system_.wait_hosts(count, until);
  lock.lock();
  if (joined && !hosts_) hosts_ = std::move(*joined);
  return hosts_.has_value();
}

Result<actor::ProcMesh> Owner::start(const Procs& wanted, actor::ProcOptions options,
                                     bool& is_remote) {
  std::unique_lock lock(mutex_);
  const auto cluster = hosts_;
  const auto beside = members_.find(wanted.beside);
  if (wanted.beside != 0 && beside == members_.end())
    return fail(ErrorKind::disconnected, "the process that called this_host() has been stopped");
  const auto agent = wanted.beside != 0 ? beside->second.agent : nullptr;
  lock.unlock();

  is_remote = wanted.hosts || agent;
  auto environment = wanted.environment;
  // The secret never crosses the network: an agent gives its own to its procs.
  if (!is_remote) environment["TESON_ACTOR_SECRET"] = secret_;
  options.environment = [environment](const actor::ProcPlace&) { return environment; };
  if (!wanted.hosts) {
    actor::Host host = agent ? agent->host : actor::this_host(system_);
    return host.spawn_procs(wanted.per_host, std::move(options));
  }
  TESON_TRY(const auto region, actor::Region::make(*wanted.hosts));
  if (!cluster || region.rank_at(region.ranks() - 1) >= cluster->size())
    return fail(ErrorKind::invalid, "expected hosts from cluster_hosts()");
  const actor::HostMesh hosts = cluster->through(region);
  auto mesh = hosts.spawn_procs(wanted.per_host, options);
  // A supervisor may hear of a proc's death before its host counts as lost. Now it does, so a
  // second try avoids it.
  if (!mesh && mesh.error().kind == ErrorKind::disconnected)
    return hosts.spawn_procs(wanted.per_host, std::move(options));
  return mesh;
}

Result<std::vector<std::uint64_t>> Owner::spawn(const Procs& wanted) {
  const auto spool = [folder = spool_folder(), mesh = entropy64()](const actor::ProcPlace& place) {
    return folder / fmt::format("{:016x}-{}", mesh, place.rank);
  };
  const auto arguments = [command = wanted.command](const actor::ProcPlace&) {
    return std::vector(command.begin() + 1, command.end());
  };
  bool is_remote = false;
  TESON_TRY(auto started, start(wanted,
                                {.name = wanted.name,
                                 .program = wanted.command.at(0),
                                 .arguments = arguments,
                                 .log_file = spool},
                                is_remote));
  const auto mesh = std::make_shared<actor::ProcMesh>(std::move(started));
  std::vector<std::uint64_t> procs;
  const std::lock_guard lock(mutex_);
  if (!output_) return fail(ErrorKind::aborted, "the program is ending");
  for (std::size_t rank = 0; rank < mesh->size(); ++rank) {
    const std::uint64_t proc = procs.emplace_back(mesh->proc(rank));
    const auto agent = is_remote ? agents_.at(mesh->host(rank)) : nullptr;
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
    on_failure_(procs[exit.rank], 0, exit.describe(name));
    const std::lock_guard ending(mutex_);
    if (output_) output_->end(procs[exit.rank]);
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
  lock.unlock();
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
