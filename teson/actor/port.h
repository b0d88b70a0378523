#pragma once

#include <memory>
#include <utility>

#include "teson/actor/internal/deferred_reply.h"
#include "teson/actor/internal/wire.h"
#include "teson/base/check.h"
#include "teson/base/error.h"

namespace teson::actor {

/// A deferred reply. An endpoint whose last parameter is a Port<R> returns void and answers later,
/// from any handler or thread. Its callers see an endpoint that returns R.
///
/// A port may outlive its actor. Dropping it unanswered fails the call. A handler that throws
/// fails the call and, as with a cast, ends its actor. Threads: any, one at a time.
template <typename R>
class Port {
 public:
  Port() = default;
  explicit Port(std::shared_ptr<detail::DeferredReply> reply) : reply_(std::move(reply)) {}
  Port(Port&&) noexcept = default;
  Port& operator=(Port&&) noexcept = default;

  /// Sends a value or an error, once. It blocks under backpressure: not for the I/O thread.
  void answer(const Result<R>& result) {
    TESON_CHECK(open() && "a port is answered once");
    std::exchange(reply_, nullptr)->send(detail::reply_of(result));
  }
  /// Whether it has not been answered yet.
  bool open() const { return reply_ != nullptr; }
  /// Whether a caller waits for the answer, which is not so for a cast.
  bool awaited() const { return open() && reply_->awaited(); }

 private:
  std::shared_ptr<detail::DeferredReply> reply_;
};

}  // namespace teson::actor
