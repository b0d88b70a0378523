// The C interface for sending and handling messages. Each call from Python costs about a
// microsecond, so there are few of them.

#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include <sys/eventfd.h>

#include "python/actors/binding.h"
#include "teson/base/fd.h"

namespace teson::python {

/// A reply, or the text of the error in its place.
struct Arrival {
  std::uint64_t rank;
  const void* data;
  std::uint64_t size;
  std::uint64_t is_error;
};

struct Call {
  actor::DynamicCall replies;
  std::string error{};
};

/// Tells an asyncio event loop which calls have news.
struct Waker {
  Fd ready{::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)};
  std::mutex mutex;
  std::vector<std::uint64_t> tokens;
};

namespace {

thread_local std::optional<std::string> handler_failure;

class PythonHandler final : public actor::DynamicHandler {
 public:
  explicit PythonHandler(std::uint64_t actor) : actor_(actor) {}
  ~PythonHandler() override { call_python(callbacks.destroy, actor_); }

  Result<void> handle(std::uint32_t endpoint, actor::ByteSpan message,
                      std::unique_ptr<actor::DynamicPort> port) override {
    call_python(callbacks.handle, actor_, endpoint, message.data(), message.size(), port.release());
    if (!handler_failure) return {};
    return fail(ErrorKind::failed, *std::exchange(handler_failure, std::nullopt));
  }

 private:
  const std::uint64_t actor_;
};

// A message is `size` bytes, or with a negative size so many pairs of address and length.
std::vector<actor::ByteSpan> pieces_of(const void* data, std::int64_t size) {
  if (size >= 0) return {{static_cast<const std::byte*>(data), static_cast<std::size_t>(size)}};
  std::vector<actor::ByteSpan> pieces;
  for (const auto* pair = static_cast<const std::uint64_t*>(data); size < 0; ++size, pair += 2)
    pieces.emplace_back(reinterpret_cast<const std::byte*>(pair[0]), pair[1]);
  return pieces;
}

// The words are the actor, the endpoint, the number of procs, and the procs.
actor::DynamicTarget target_of(const std::uint64_t* words) {
  return {{words + 3, words[2]}, words[0], static_cast<std::uint32_t>(words[1])};
}

}  // namespace

std::shared_ptr<actor::DynamicHandler> python_handler(std::uint64_t actor) {
  return std::make_shared<PythonHandler>(actor);
}

TESON_EXPORT void teson_actor_fail(const char* report) {
  handler_failure = report;
}

/// Frees the port.
TESON_EXPORT void teson_actor_answer(actor::DynamicPort* port, const void* data,
                                     std::int64_t size) {
  std::unique_ptr<actor::DynamicPort>(port)->answer(pieces_of(data, size));
}

/// Returns null, or the error.
TESON_EXPORT const char* teson_actor_cast(const std::uint64_t* target, const void* data,
                                          std::int64_t size) {
  thread_local Result<void> sent;
  sent = actors->cast(target_of(target), pieces_of(data, size));
  return sent ? nullptr : sent.error().message.c_str();
}

TESON_EXPORT Call* teson_actor_call(const std::uint64_t* target, const void* data,
                                    std::int64_t size) {
  return new Call{actors->call(target_of(target), pieces_of(data, size))};
}

/// Returns whether something arrived in time. It is valid until the call is used again.
TESON_EXPORT bool teson_actor_next(Call* call, double seconds, Arrival* arrival) {
  auto next = call->replies.next(now() + from_seconds(seconds));
  if (!next) return false;
  if (next->reply) {
    *arrival = {next->rank, next->reply->data(), next->reply->size(), 0};
  } else {
    call->error = std::move(next->reply.error().message);
    *arrival = {next->rank, call->error.data(), call->error.size(), 1};
  }
  return true;
}

TESON_EXPORT void teson_actor_drop(Call* call) {
  delete call;
}

TESON_EXPORT std::shared_ptr<Waker>* teson_actor_waker(int* fd) {
  auto* waker = new std::shared_ptr(std::make_shared<Waker>());
  *fd = (*waker)->ready.get();
  return waker;
}

TESON_EXPORT void teson_actor_drop_waker(std::shared_ptr<Waker>* waker) {
  delete waker;
}

TESON_EXPORT void teson_actor_notify(Call* call, const std::shared_ptr<Waker>* shared,
                                     std::uint64_t token) {
  call->replies.notify([waker = *shared, token] {
    std::unique_lock lock(waker->mutex);
    waker->tokens.push_back(token);
    lock.unlock();
    ::eventfd_write(waker->ready.get(), 1);
  });
}

/// Returns the token of a call with news, or 0 after the last.
TESON_EXPORT std::uint64_t teson_actor_woken(const std::shared_ptr<Waker>* shared) {
  Waker& waker = **shared;
  const std::lock_guard lock(waker.mutex);
  if (waker.tokens.empty()) {
    eventfd_t count = 0;
    ::eventfd_read(waker.ready.get(), &count);
    return 0;
  }
  const std::uint64_t token = waker.tokens.back();
  waker.tokens.pop_back();
  return token;
}

}  // namespace teson::python
