#pragma once

// A host agent seen from its owner.

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "teson/actor/actor.h"
#include "teson/actor/internal/host_protocol.h"
#include "teson/actor/internal/proc_life.h"
#include "teson/actor/internal/proc_ticket.h"
#include "teson/actor/proc_options.h"
#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/net/channel.h"

namespace teson::actor::detail {

class RemoteProc;
struct Runtime;
class Hosts;
class AgentLife;

/// Threads: any, unless said otherwise.
class HostLink : public std::enable_shared_from_this<HostLink> {
 public:
  HostLink(Runtime& runtime, std::uint64_t number, LinkHello hello);

  std::uint64_t number() const { return number_; }
  const std::string& name() const { return hello_.host; }
  std::int64_t pid() const { return hello_.pid; }
  /// The same for each connection of an agent.
  std::uint64_t agent_id() const { return hello_.proc; }
  /// Why it is gone, if it is.
  std::optional<Error> gone() const;
  /// Processes may be started there.
  bool is_usable() const;
  void allow();

  /// Loop's thread. `lost`: its end, once.
  void attach(std::unique_ptr<net::Channel> channel, std::function<void(const std::string&)> lost);
  /// An actor in the agent's process: where it is.
  std::pair<std::uint64_t, std::uint64_t> spawn(SpawnRequest request, std::string arguments) const;
  /// Whether this was its agent's connection, which was cut.
  bool is_resumed_by(const LinkHello& hello) const;
  /// Waits for the agent's answer to `start`. It must be called once.
  using Started = std::function<Result<std::shared_ptr<ProcLife>>()>;
  /// Asks the agent to start a process, and returns at once.
  Started start(std::uint64_t proc, const ChildSpec& spec, const ProcTicket& ticket,
                const ProcOptions& options);
  void signal(std::uint64_t proc, int number);
  void keep_standbys(const ChildSpec& spec, std::size_t count);
  /// Loop's thread: what an agent has told.
  void ended(const HostProcEnd& end);
  void forget(std::uint64_t proc);
  /// Loop's thread: its agent is connected anew.
  void supplant();
  void release();
  /// The agent's process. Nothing before it is attached.
  std::shared_ptr<RemoteProc> proc() const;

 private:
  void lose(const std::string& why);
  Actor<HostAgent> agent() const;

  Runtime& runtime_;
  const std::uint64_t number_;
  const std::uint64_t id_;  ///< of its connection, among the processes of the System
  const LinkHello hello_;
  const ProcOptions options_;
  std::shared_ptr<RemoteProc> proc_;
  std::uint64_t actor_ = 0;
  std::function<void(const std::string&)> lost_;  ///< loop's thread
  mutable Mutex mutex_;
  std::unordered_map<std::uint64_t, std::weak_ptr<AgentLife>> lives_;  ///< of its processes
  std::optional<Error> gone_;
  bool is_allowed_ = false;
};

/// The hosts of a System. Threads: any, unless said otherwise.
class Hosts {
 public:
  explicit Hosts(Runtime& runtime) : runtime_(runtime) {}

  /// Loop's thread: an agent has connected. One that is here already has left its old connection,
  /// which is lost with all that was started over it. Nothing if it is no new one.
  std::shared_ptr<HostLink> add(std::unique_ptr<net::Channel> channel, LinkHello hello);
  /// From now on processes may be started there.
  void use(HostLink& link);
  /// Hosts that were avoided less often are taken before it. Whether it is the first time.
  bool avoid(const std::string& name);
  void readmit(const std::string& name);
  int times_avoided(const HostLink& link) const;
  /// Implements System::cordon_host.
  void cordon(const std::string& name, bool is_cordoned);
  bool is_cordoned(const HostLink& link) const;
  bool takes_procs(const HostLink& link) const { return link.is_usable() && !is_cordoned(link); }
  /// Those that may be used.
  Result<std::vector<std::shared_ptr<HostLink>>> wait(std::size_t count, Instant deadline);
  /// If it is gone: the link that its agent has joined by since, or that another agent of its
  /// machine has; else, or if there is none, itself.
  std::shared_ptr<HostLink> latest(const std::shared_ptr<HostLink>& link) const;
  /// Loop's thread.
  void ended(const HostProcEnd& end);
  void close();
  /// In the order of their joining, those that are gone too.
  std::vector<std::shared_ptr<HostLink>> all() const;
  ActorRef<HostObserver> observer();

 private:
  void resume(std::unique_ptr<net::Channel> channel, const LinkHello& hello);
  /// Loop's thread: those whose agent is gone, or is about to join anew.
  void drop_gone(std::uint64_t joining);

  Runtime& runtime_;
  mutable Mutex mutex_;
  Condition changed_;
  std::vector<std::shared_ptr<HostLink>> links_;  ///< in the order of their joining
  std::map<std::string, int> avoided_;            ///< by name, whatever agent it has
  std::set<std::string> cordoned_;                ///< likewise
  std::uint64_t joined_ = 0;
  ActorRef<HostObserver> observer_;
  bool closed_ = false;
};

}  // namespace teson::actor::detail
