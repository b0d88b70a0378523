#pragma once

#include <functional>
#include <memory>
#include <string>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/net/address.h"
#include "teson/net/tls.h"

namespace teson::actor {

namespace detail {
class Launcher;
}
class Proc;

/// What a host agent does.
struct HostAgentOptions {
  /// The owner's address, to which it connects, again and again.
  net::Address address;
  /// Of the job, the same as the owner's; may be empty on loopback and Unix sockets only.
  std::string secret;
  /// Certificates for TCP. Null: those of TESON_TLS_CERT, _KEY and _CA, if these are set.
  std::shared_ptr<net::Tls> tls{};
  Duration connect_interval = std::chrono::seconds(1);
  /// Names the actors that owners may spawn in the agent itself (Host::spawn), by Proc::serve.
  /// Called for each owner; may be empty.
  std::function<void(Proc&)> serve;
  /// What starts processes. Null: the operating system.
  std::shared_ptr<detail::Launcher> launcher;
  /// What the machine is called. Empty: as it calls itself.
  std::string name;
  /// A line for people: joined, lost, waiting. Any thread; may be empty.
  std::function<void(const std::string& line)> say;
};

/// The agent of a machine: starts processes there for an owner (System), watches them, and ends
/// them when the owner is gone; then waits for the next owner. `teson host` is this function.
class HostServer {
 public:
  /// Returns at once. It fails if the TLS settings are bad.
  static Result<std::unique_ptr<HostServer>> start(HostAgentOptions options);
  /// Ends what was started here.
  ~HostServer();
  HostServer(const HostServer&) = delete;
  HostServer& operator=(const HostServer&) = delete;

  /// Whether there is an owner now.
  bool has_owner() const;
  /// Whether processes run here that were started for an owner.
  bool is_busy() const;

 private:
  struct State;
  explicit HostServer(std::unique_ptr<State> state);
  std::unique_ptr<State> state_;
};

}  // namespace teson::actor
