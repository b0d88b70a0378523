#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <utility>

#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/net/payload.h"

namespace teson::actor::detail {

/// Connects ports to their node, which they may outlive. Threads: any.
class ReplyOutlet {
 public:
  using Send = std::function<void(std::uint64_t proc, std::uint64_t call, net::PayloadWriter)>;

  explicit ReplyOutlet(Send send) : send_(std::move(send)) {}
  void send(std::uint64_t proc, std::uint64_t call, net::PayloadWriter reply);
  /// Waits for the replies that are being sent, and drops later ones.
  void close();

 private:
  const Send send_;
  Mutex mutex_;
  Condition idle_;
  int sending_ = 0;
  bool closed_ = false;
};

/// The reply that a Port owes. The actor shares it while the handler runs, so that the handler's
/// exception reaches the caller. Only the first answer is sent. Threads: any.
class DeferredReply {
 public:
  /// Takes over the reply to the message that this thread is handling.
  DeferredReply();
  /// Fails the call if it has no answer yet.
  ~DeferredReply();

  bool awaited() const { return call_ != 0; }
  void send(net::PayloadWriter reply);
  void fail(const Error& error);

  /// An actor sets this while it destroys its object, so that the ports in it report the cause.
  static inline thread_local const Error* drop_reason = nullptr;

 private:
  std::shared_ptr<ReplyOutlet> outlet_;
  std::uint64_t proc_;
  std::uint64_t call_;
  std::atomic<bool> sent_ = false;
};

}  // namespace teson::actor::detail
