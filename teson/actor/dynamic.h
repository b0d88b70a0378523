#pragma once

// Actors whose classes are known only at run time and whose messages are bytes. Bindings for other
// languages are built on these. Every message is authenticated with the job's secret before a
// handler or a caller sees it.

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "teson/actor/call.h"
#include "teson/actor/internal/message_key.h"
#include "teson/actor/proc.h"
#include "teson/actor/system.h"
#include "teson/base/error.h"

namespace teson::actor {

namespace detail {
class PeerLinks;
}

using ByteSpan = std::span<const std::byte>;
/// The pieces of one message. They are copied once, into shared memory if they are large.
using GatherList = std::span<const ByteSpan>;

/// The reply that a call waits for. Dropping it unanswered fails the call. Threads: any.
class DynamicPort {
 public:
  DynamicPort(std::shared_ptr<detail::DeferredReply> reply, std::shared_ptr<detail::MessageKey> key,
              std::uint64_t call)
      : reply_(std::move(reply)), key_(std::move(key)), call_(call) {}
  void answer(GatherList message);

 private:
  std::shared_ptr<detail::DeferredReply> reply_;
  std::shared_ptr<detail::MessageKey> key_;
  std::uint64_t call_;
};

/// The code of one actor. It runs, and is destroyed, on the actor's thread.
class DynamicHandler {
 public:
  virtual ~DynamicHandler() = default;
  /// `message` is valid until this returns. A cast has no port, and its error ends the actor. The
  /// error of a call is only noted for `teson ps`: the handler tells the caller through the port.
  virtual Result<void> handle(std::uint32_t endpoint, ByteSpan message,
                              std::unique_ptr<DynamicPort> port) = 0;
};

/// The replies to one call, in the order of arrival. There is no deadline. One thread at a time.
class DynamicCall {
 public:
  DynamicCall(std::shared_ptr<detail::PendingCall> pending, std::shared_ptr<detail::MessageKey> key)
      : pending_(std::move(pending)), key_(std::move(key)) {}

  /// Returns nothing at `until`, or after the last reply. The bytes are valid until the next call.
  /// Errors are those of call.h.
  std::optional<RankReply<ByteSpan>> next(Instant until);
  /// Has `ready` called, on any thread, for each later reply. It may only wake somebody.
  void notify(std::function<void()> ready) { pending_->notify(std::move(ready)); }

 private:
  std::shared_ptr<detail::PendingCall> pending_;
  std::shared_ptr<detail::MessageKey> key_;
  detail::RawReply last_;
};

/// One endpoint of the actors that have the same number in several processes (ProcMesh::proc).
struct DynamicTarget {
  std::span<const std::uint64_t> procs;
  std::uint64_t actor = 0;
  std::uint32_t endpoint = 0;
};

struct PeerOptions {
  /// The job's secret, for a child of the owner. The child of a host agent inherits the agent's.
  std::string secret;
  /// Returns a private folder for a Unix socket. It is called when a peer first needs one.
  std::function<Result<std::filesystem::path>()> socket_folder;
};

/// The dynamic actors of one process, and its way to those of others. Unlike typed messages, these
/// do not pass through the owner: the first message to another proc waits until that has attached,
/// and opens a direct connection. Messages of one thread reach an actor in order. Threads: any but
/// the I/O thread.
class DynamicActors {
 public:
  /// Callers number their actors from here on, which keeps them apart from typed ones.
  static constexpr std::uint64_t first_actor = std::uint64_t{1} << 32;

  /// The owner's side. The system must outlive it.
  DynamicActors(System& system, const std::string& secret);
  /// A proc's side, in place of Proc::attach. The caller starts proc().
  static Result<std::unique_ptr<DynamicActors>> attach(AttachOptions options, PeerOptions peers);
  ~DynamicActors();

  /// Only for what attach has returned.
  Proc& proc() { return *proc_; }
  /// Returns the number of this process.
  std::uint64_t self() const { return node_.self(); }
  /// Works like MessageKey::derive_secret.
  std::string derive_secret(std::string_view purpose) const { return key_->derive_secret(purpose); }

  /// Starts an actor here, under a number that this process has not used. The names are those that
  /// System::inspect and System::trace show.
  void host(std::uint64_t actor, std::string name, std::string class_name,
            std::vector<std::string> endpoints, std::shared_ptr<DynamicHandler> handler);
  /// Works like Hosting::stop.
  Result<void> stop(std::uint64_t actor, Duration deadline);

  /// Both wait while a send queue is full, unless it has not moved for a minute.
  DynamicCall call(const DynamicTarget& target, GatherList message);
  /// Returns the first error; the other processes have been sent to all the same.
  Result<void> cast(const DynamicTarget& target, GatherList message);

 private:
  DynamicActors(std::unique_ptr<Proc> proc, const std::string& secret);
  net::Payload payload_of(const DynamicTarget& target, std::uint64_t call, GatherList message);
  Result<std::uint64_t> route_to(std::uint64_t proc);
  Result<void> send(std::uint64_t route, const net::Payload& payload, bool awaited);

  std::unique_ptr<Proc> proc_;
  detail::Node& node_;
  std::shared_ptr<detail::MessageKey> key_;
  std::unique_ptr<detail::PeerLinks> peers_;  ///< none in the owner
};

}  // namespace teson::actor
