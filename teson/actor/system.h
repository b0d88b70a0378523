#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "teson/actor/actor.h"
#include "teson/actor/actor_ref.h"
#include "teson/actor/inspect.h"
#include "teson/actor/proc_mesh.h"
#include "teson/actor/proc_options.h"
#include "teson/actor/shape.h"
#include "teson/base/error.h"
#include "teson/net/address.h"
#include "teson/net/loop.h"
#include "teson/net/tls.h"

namespace teson::actor {

namespace detail {
class Launcher;
}  // namespace detail

struct SystemOptions {
  /// Of calls that do not say within().
  Duration call_deadline = std::chrono::seconds(60);
  /// Of the actors of this process.
  MailboxLimits mailbox;
  /// An actor of this process or of a child has ended by an error; called on the supervision
  /// thread. Empty: that is unhandled.
  std::function<void(const ActorFailure&)> on_actor_failure;
  /// A cast sent from this process did not reach a handler; called on the supervision thread.
  /// Empty: it is logged.
  std::function<void(const UndeliveredCast&)> on_undelivered;
  /// A failure of an actor or a process that nobody has dealt with; called on the supervision
  /// thread with the whole story. Empty: it is written to the log and ends this process with
  /// unhandled_exit_code, and so climbs to its own owner, if it has one.
  std::function<void(const std::string& chain)> on_unhandled;
  /// How often host agents are asked for a sign of life, as ProcOptions::heartbeat is for
  /// processes. They are told, and in turn take this owner for gone when it has been silent for
  /// five of these.
  Duration host_heartbeat = default_heartbeat;
  /// A host's agent is gone, and with it the host's processes, whose owners are told too; called
  /// on the supervision thread, once a host. Empty: it is logged.
  std::function<void(const std::string& why)> on_host_lost;
  /// What starts the processes of this_host. Null: the operating system.
  std::shared_ptr<detail::Launcher> launcher;
  std::string host_heartbeat_advice{};  ///< ProcOptions::heartbeat_advice, for host agents
};

inline constexpr int unhandled_exit_code = 114;

class Host;

/// Where a System is reached by host agents and their processes.
struct ListenOptions {
  /// Another than loopback or a Unix socket needs a secret. With `tls:` all that is said is
  /// encrypted.
  net::Address address;
  /// What processes are told to connect to, where that differs (a name, the port behind which it
  /// listens). None: `address`.
  net::Address advertised;
  /// Of the job: agents must have the same.
  std::string secret;
  /// A host's agent has joined; called on the supervision thread. Nothing is started there before
  /// Host::use is called. Empty: it is used at once.
  std::function<void(const Host&)> on_joined{};
  /// Certificates for TCP. Null: those of TESON_TLS_CERT, _KEY and _CA, if these are set.
  std::shared_ptr<net::Tls> tls{};
  /// How many agents and processes may connect at once, as when a large mesh is replaced.
  std::size_t expected_peers = 0;
};

/// Answers a program's own admin requests, with one line. It gets each line that is no request of
/// the System, and returns nothing if it is none of the program's either. It runs on the
/// connection's thread, and must return once `cancel_fd` is readable.
using AdminHandler =
    std::function<std::optional<Result<std::string>>(std::string_view line, int cancel_fd)>;

class HostMesh;

namespace detail {
struct Runtime;
class AdminServer;
class HostLink;
}  // namespace detail

/// The actor runtime of the process that owns the others: its I/O loop, its actors, its supervision
/// thread, and the thread from which processes are started. Made in main, handed down; several may
/// live in one process. All meshes must go before it.
class System final : public Hosting {
 public:
  explicit System(SystemOptions options = {});
  /// Ends the actors of this process: waits for running handlers.
  ~System();
  System(const System&) = delete;
  System& operator=(const System&) = delete;

  /// The I/O loop, for channels and timers beside the actors.
  net::Loop& loop();

  /// Opens the door for host agents (`teson host --join`) and their processes: once, or again to
  /// add a public address to loopback. Where it listens: a port 0 has become a number. Errors:
  /// `invalid` for an address that strangers reach without a secret, else of binding it.
  Result<net::Address> listen(const ListenOptions& options);
  /// The hosts that have joined and may be used, in the order of their joining, once there are so
  /// many. `timed_out`, with how many there are.
  Result<HostMesh> wait_hosts(std::size_t count, Instant deadline);
  /// From now on HostMesh::spread_procs and its replacements take this machine only if no other has
  /// room. Whether that is new.
  bool avoid_host(const std::string& name);
  /// Undoes avoid_host.
  void readmit_host(const std::string& name);
  /// A HostMesh starts no process on a cordoned machine. Those that run there are left alone.
  void cordon_host(const std::string& name, bool is_cordoned = true);
  /// The names of the hosts that wait_hosts would give now, cordoned ones too.
  std::vector<std::string> host_names() const;
  /// What can be seen of this process, the hosts that have joined and all processes that are owned:
  /// told by their I/O threads, so that a handler that is stuck is seen as busy. Blocks until every
  /// process has answered, at most `deadline`: one that does not, because it is stopped or cannot
  /// be reached, is shown without its actors, and why. Not on the I/O thread, nor in a handler that
  /// runs in place.
  SystemSnapshot inspect(Duration deadline = inspect_deadline);
  /// Messages and handlers of this process and of those it owns, from now on for `length`, as JSON
  /// that Chrome and Perfetto show: a process each, a thread an actor, a slice a handler, an arrow
  /// a message; `trace` of each is its trace_id(). A process keeps its last 65,536 events at most.
  /// Processes that attach meanwhile are there from then on; of one that ends meanwhile nothing is
  /// left. The clocks of several hosts are not aligned. Blocks, as inspect does. `overloaded` while
  /// another trace is being taken.
  Result<std::string> trace(Duration length);
  /// Lets other processes of the same user look, through a Unix socket that only they can reach:
  /// `teson ps unix:/PATH`, `teson trace unix:/PATH`, or a line of JSON (docs/formats/admin.md). A
  /// second call moves it, or makes a socket again that was removed. Errors: `invalid` for another
  /// kind of address, else of binding it.
  Result<void> serve_admin(const net::Address& address, AdminHandler handler = {});

 private:
  friend class DynamicActors;
  friend class Host;
  friend class HostMesh;
  detail::Node& node() override;
  Duration call_deadline() const override;
  std::unique_ptr<detail::Runtime> runtime_;
  std::unique_ptr<detail::AdminServer> admin_;
};

/// A machine on which processes can be started: the one that this process runs on, or one whose
/// agent has joined. A light handle to its System.
class Host {
 public:
  /// Of the machine.
  std::string name() const;
  /// Starts one process for each rank of `shape`, which must be valid (Shape::validate). Returns
  /// once all are started (not yet attached). On an error those that were started are ended.
  Result<ProcMesh> spawn_procs(const Shape& shape, ProcOptions options);

  // Of a host whose agent has joined:
  /// Starts an actor of class T in the agent's process, which must name T by
  /// HostAgentOptions::serve. It ends with the agent's connection. Does not wait: calls may follow
  /// at once.
  template <typename T, typename... Args>
  Actor<T> spawn(const std::string& name, const Args&... args) const {
    std::string bytes;
    detail::encode_arguments<typename detail::SpawnArguments<T>::type>(bytes, args...);
    const auto [proc, actor] = spawn(detail::spawn_request<T>(name), std::move(bytes));
    return system_->actor(ActorRef<T>{proc, actor});
  }
  /// From now on processes may be started there (ListenOptions::on_joined).
  void use() const;
  /// Whether its agent is gone.
  bool is_gone() const;

 private:
  std::pair<std::uint64_t, std::uint64_t> spawn(detail::SpawnRequest request,
                                                std::string arguments) const;
  friend class System;
  friend Host this_host(System& system);
  friend class HostMesh;
  Host(System& system, std::shared_ptr<detail::HostLink> link)
      : system_(&system), link_(std::move(link)) {}
  System* system_;
  std::shared_ptr<detail::HostLink> link_;  ///< none: this host
};

/// Machines whose agents have joined. A light handle, as Host.
class HostMesh {
 public:
  /// Arranges hosts with agents, one for each rank of `shape`. A host may appear more than once.
  static HostMesh of(const std::vector<Host>& hosts, const Shape& shape);

  std::size_t size() const { return hosts_.size(); }
  Host host(std::size_t rank) const;

  /// Starts so many processes on every host. The mesh has the dimension "host", then those of
  /// `per_host`. A process whose host is gone is replaced on the one of these with the fewest.
  Result<ProcMesh> spawn_procs(const Shape& per_host, ProcOptions options) const;
  /// Starts one process for each rank of `shape`, as many on each host; those with the same first
  /// coordinate together, unless there are more hosts than such rows. A process whose host is gone
  /// is replaced on any host that has joined and has room, which is for as many as it was given at
  /// the start; while there is none, ProcMesh::replace says which host is gone.
  Result<ProcMesh> spread_procs(const Shape& shape, ProcOptions options) const;

 private:
  friend class System;
  HostMesh(System& system, std::vector<std::shared_ptr<detail::HostLink>> hosts, Shape shape)
      : system_(&system), hosts_(std::move(hosts)), shape_(std::move(shape)) {}
  System* system_;
  std::vector<std::shared_ptr<detail::HostLink>> hosts_;
  Shape shape_;
};

Host this_host(System& system);

}  // namespace teson::actor
