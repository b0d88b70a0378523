#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>

#include "teson/actor/actor_mesh.h"
#include "teson/actor/endpoints.h"
#include "teson/actor/proc_options.h"
#include "teson/actor/restart_budget.h"
#include "teson/actor/shape.h"
#include "teson/base/error.h"

namespace teson::actor {

/// How ProcMesh::supervise keeps a mesh alive.
struct Supervision {
  RestartPolicy restarts{};  ///< of each rank
  /// Every death that was not asked for, before anything is done about it. Called on the System's
  /// supervision thread; may be empty.
  std::function<void(const ProcExit&)> on_exit{};
};

/// Processes that this process has started and owns, one a rank of a shape. Owner: whoever holds
/// it; the destructor stops them as stop() does, so none is left. It must go before its System.
/// Threads: any, except that stop, replace and the destructor must not run in callbacks on the I/O
/// thread.
class ProcMesh {
 public:
  ProcMesh(ProcMesh&&) noexcept;
  ProcMesh& operator=(ProcMesh&&) noexcept;
  ~ProcMesh();

  const Shape& shape() const;
  std::size_t size() const { return shape().ranks(); }
  pid_t pid(std::size_t rank) const;
  /// Returns the number of the rank's present process in its System, as in ActorRef::proc.
  std::uint64_t proc(std::size_t rank) const;
  /// Name of the machine that the rank's present process was started on.
  std::string host(std::size_t rank) const;
  std::uint64_t incarnation(std::size_t rank) const;
  /// How the rank's present process ended, if it has.
  std::optional<ProcExit> exit_of(std::size_t rank) const;

  /// Starts an actor of class T in every process, with T's spawn arguments. The processes must name
  /// T by Proc::serve<T>. Does not wait: calls may follow at once, and say why if it failed (so
  /// does on_actor_failure). What was spawned is spawned again in processes that replace others.
  template <typename T, typename... Args>
  ActorMesh<T> spawn(const std::string& name, const Args&... args) const {
    std::string bytes;
    detail::encode_arguments<typename detail::SpawnArguments<T>::type>(bytes, args...);
    return ActorMesh<T>(spawn(detail::spawn_request<T>(name), std::move(bytes)));
  }

  /// Waits until so many processes have attached and live; without a number, all. One that has
  /// ended is waited for where supervise starts it again. `timed_out`; or at once, when too few can
  /// still come, `disconnected` naming the first rank that ended.
  Result<void> wait_attached(Instant deadline, std::size_t count = SIZE_MAX) const;

  /// Called for each process that ends without having been asked to, on the System's supervision
  /// thread, which no busy mailbox delays. One that has ended before this call is told too. The
  /// handler may call replace, kill and anything else of this mesh, except its destructor. If it
  /// throws, both failures are unhandled; so is a death for which there is no handler within a
  /// second (SystemOptions::on_unhandled).
  void on_failure(std::function<void(const ProcExit&)> handler);

  /// Keeps the mesh alive: starts each process again that dies, the first time at once, then after
  /// growing delays. One that dies more often than the policy allows is given up, and its death is
  /// unhandled. Takes the place of on_failure's handler.
  void supervise(Supervision supervision);

  /// Sends a signal to one process. `disconnected` if it has ended.
  Result<void> kill(std::size_t rank, int signal);
  /// Starts a new process in the place of one, which is killed if it still runs; the incarnation
  /// counts up. Returns once the process is started; its actors are spawned again, messages sent
  /// meanwhile wait for it to attach. `aborted` after stop; else as of the first start.
  ///
  /// With `count`, the same for so many ranks from `rank` on. Where hosts have no room for all of
  /// them, none is started.
  Result<void> replace(std::size_t rank, std::size_t count = 1);
  /// Starts new processes for so many ranks on other hosts, which have room and are not avoided
  /// (System::avoid_host). They take the ranks' places in the mesh, and their actors are spawned
  /// again. The old processes run on, until they end or kill_left is called; on_failure tells their
  /// ends, too. `disconnected`, and nothing is changed, where no such host is.
  Result<void> move(std::size_t rank, std::size_t count = 1);
  /// Whether there are such hosts now.
  bool can_move(std::size_t rank, std::size_t count = 1) const;
  /// Kills these ranks, which are vacant until `replace` starts them again. Messages to a vacant
  /// rank fail with `disconnected`, it has no host or pid, and System::inspect leaves it out.
  void vacate(std::size_t rank, std::size_t count = 1);
  /// For a mesh of HostMesh::spread_procs: sets how many ranks a host takes from now on.
  void set_ranks_per_host(std::size_t ranks);
  /// For such a mesh: how many more ranks fit on the hosts that are not avoided.
  std::size_t free_places() const;
  /// Starts rank 0's command ahead of need on every host, unless enough such processes wait there.
  /// A standby prepares itself, and sends a byte on its descriptor 3. To replace a rank, it then
  /// gets one packet: its log file and each NAME=VALUE to set, separated by zero bytes, and perhaps
  /// a new descriptor 3. After that it calls Proc::attach. They end with the System.
  void keep_standbys(const StandbyOptions& options);
  /// Kills what `move` has left running in these ranks.
  void kill_left(std::size_t rank, std::size_t count = 1);
  /// Ends all: asks (Proc::wait returns), after stop_grace SIGTERM, after term_grace SIGKILL.
  /// Returns when all have ended. Idempotent.
  void stop();

 private:
  friend class detail::MeshState;
  explicit ProcMesh(std::shared_ptr<detail::MeshState> state);
  detail::Targets spawn(detail::SpawnRequest request, std::string arguments) const;

  std::shared_ptr<detail::MeshState> state_;
};

}  // namespace teson::actor
