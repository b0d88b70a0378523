#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <string>

#include "teson/actor/dynamic.h"
#include "teson/actor/internal/node.h"
#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/net/channel.h"
#include "teson/net/loop.h"

namespace teson::actor::detail {

/// Direct connections between the procs of a System: Unix sockets and shared memory within a host,
/// else TCP, encrypted like the owner's. All are authenticated with the job's secret.
///
/// A link carries the calls of the proc that opened it, and their replies. Both ends route it under
/// a made-up proc number, so two procs may connect to each other at once, and the route through the
/// owner stays. The opener asks for the address that way, so the owner tells it of a peer's death.
/// A link that breaks fails its calls, and the next message opens another.
class PeerLinks {
 public:
  /// `owner` is the address at which this proc attached, or empty for a child of the owner. The
  /// node must be closed before this is destroyed.
  PeerLinks(Node& node, net::Loop& loop, std::string owner, PeerOptions options);
  ~PeerLinks();

  /// Returns the number of a direct route to `proc`, which it opens if there is none. Replies come
  /// from `proc` itself. Threads: any but the loop's.
  Result<std::uint64_t> connect(std::uint64_t proc);

 private:
  class Door;
  net::ChannelOptions channel_options() const;
  Result<std::unique_ptr<net::Channel>> dial(std::uint64_t proc, const std::string& host);
  void add(std::uint64_t route, std::uint64_t proc, std::shared_ptr<net::Channel> channel);
  /// Loop's thread.
  void closed(std::uint64_t route, std::uint64_t proc, const Error& error);

  Node& node_;
  net::Loop& loop_;
  const std::string owner_;
  const PeerOptions options_;
  Mutex connect_mutex_;
  std::map<std::uint64_t, net::Timer> closing_;  ///< by route; loop's thread
};

}  // namespace teson::actor::detail
