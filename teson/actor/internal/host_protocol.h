#pragma once

// What an owner and a host agent say to each other.

#include <cstdint>
#include <map>
#include <string>
#include <tuple>
#include <vector>

#include "teson/actor/actor_ref.h"
#include "teson/actor/endpoints.h"
#include "teson/actor/internal/proc_ticket.h"
#include "teson/base/error.h"

namespace teson::actor::detail {

/// A process that a host agent is to start.
struct HostProc {
  std::uint64_t proc = 0;
  std::string program;
  std::vector<std::string> arguments;
  std::map<std::string, std::string> environment;
  std::string log_file;
  ProcTicket ticket;
  bool parent_death_signal = true;
};

/// How it ended.
struct HostProcEnd {
  std::uint64_t proc = 0;
  std::int32_t code = 0;
  std::int32_t signal = 0;
  bool core_dumped = false;
  bool unknown = false;
  std::string cause;  ///< if that is not its own doing
  std::vector<std::string> last_lines;
};

/// In the owner's process: what agents tell.
class HostObserver {
 public:
  virtual ~HostObserver() = default;
  virtual void ended(const HostProcEnd& end) = 0;
  using endpoints = Endpoints<&HostObserver::ended>;
};

/// In a host agent's.
class HostAgent {
 public:
  virtual ~HostAgent() = default;
  /// The process id. Its end is told to the observer.
  virtual Result<std::int64_t> start(const HostProc& proc) = 0;
  /// Nothing if it has ended.
  virtual void signal(std::uint64_t proc, std::int32_t number) = 0;
  /// See Standbys::keep.
  virtual void keep_standbys(const HostProc& proc, std::uint64_t count) = 0;
  using endpoints = Endpoints<&HostAgent::start, &HostAgent::signal, &HostAgent::keep_standbys>;
  using arguments = std::tuple<ActorRef<HostObserver>>;
};

}  // namespace teson::actor::detail
