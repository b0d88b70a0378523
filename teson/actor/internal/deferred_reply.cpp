#include "teson/actor/internal/deferred_reply.h"

#include <mutex>

#include "teson/actor/internal/handler_frame.h"
#include "teson/actor/internal/wire.h"

namespace teson::actor::detail {

void ReplyOutlet::send(std::uint64_t proc, std::uint64_t call, net::PayloadWriter reply) {
  std::unique_lock lock(mutex_);
  if (closed_) return;
  ++sending_;
  lock.unlock();
  send_(proc, call, std::move(reply));
  lock.lock();
  if (--sending_ == 0) idle_.notify_all();
}

void ReplyOutlet::close() {
  std::unique_lock lock(mutex_);
  closed_ = true;
  idle_.wait(lock, [this] { return sending_ == 0; });
}

DeferredReply::DeferredReply()
    : outlet_(HandlerFrame::current()->outlet()),
      proc_(HandlerFrame::current()->envelope().from),
      call_(HandlerFrame::current()->envelope().call) {}

DeferredReply::~DeferredReply() {
  if (sent_) return;
  fail(drop_reason != nullptr
           ? *drop_reason
           : Error{ErrorKind::failed, "the actor dropped the call's port without an answer"});
}

void DeferredReply::send(net::PayloadWriter reply) {
  if (!sent_.exchange(true) && awaited()) outlet_->send(proc_, call_, std::move(reply));
}

void DeferredReply::fail(const Error& error) {
  send(reply_of(Result<void>(Failure(error))));
}

}  // namespace teson::actor::detail
