#pragma once

// The door of a System to the network.

#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <unordered_map>
#include <utility>

#include "teson/actor/internal/proc_ticket.h"
#include "teson/actor/internal/wire.h"
#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/net/address.h"
#include "teson/net/channel.h"
#include "teson/net/loop.h"

namespace teson::actor {
struct ListenOptions;
}

namespace teson::actor::detail {

class RemoteProc;

/// Where processes and host agents connect. Each is let in by the job's secret; a process also by
/// the token of its ticket, once. Threads: any, unless said otherwise.
class Links {
 public:
  /// Loop's thread.
  using OnHost = std::function<void(std::unique_ptr<net::Channel>, LinkHello)>;

  Links(net::Loop& loop, OwnerHello hello) : loop_(loop), hello_(std::move(hello)) {}

  /// Once, or a second time if the first address was on loopback and this one is not.
  Result<net::Address> listen(const ListenOptions& options, OnHost on_host);
  void close();

  /// A ticket with which one process may attach as `proc`. `invalid` if nothing listens.
  Result<ProcTicket> expect(const std::shared_ptr<RemoteProc>& proc, Welcome welcome);
  void forget(std::uint64_t proc);

 private:
  struct Expected {
    std::string token;
    std::weak_ptr<RemoteProc> proc;
    bool attached = false;  ///< and may resume its connection
  };
  void accept(std::unique_ptr<net::Channel> channel, const OnHost& on_host);
  /// Nothing if no such process is expected, or none with such a connection.
  std::shared_ptr<RemoteProc> admit(const LinkHello& hello);

  net::Loop& loop_;
  const OwnerHello hello_;
  std::unique_ptr<net::AuthenticatedListener> listener_;
  std::unique_ptr<net::AuthenticatedListener> earlier_listener_;  ///< on loopback
  Mutex mutex_;
  bool has_certificates_ = false;
  net::Address advertised_;
  std::unordered_map<std::uint64_t, Expected> expected_;
};

/// A secret or token that nobody can guess.
std::string random_word();
/// In a time that tells nothing of how much of it is the same.
bool same_word(const std::string& one, const std::string& other);

}  // namespace teson::actor::detail
