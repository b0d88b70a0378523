#include "teson/net/channel_state.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include <fmt/format.h>
#include <sys/socket.h>

#include "teson/base/check.h"
#include "teson/base/world.h"

namespace teson::net {

namespace {

bool is_unix_socket(int fd) {
  int domain = 0;
  socklen_t length = sizeof(domain);
  return ::getsockopt(fd, SOL_SOCKET, SO_DOMAIN, &domain, &length) == 0 && domain == AF_UNIX;
}

}  // namespace

ChannelState::ChannelState(Loop& loop, Socket socket, ChannelOptions options)
    : loop_(loop),
      socket_(std::move(socket)),
      peer_(socket_.peer()),
      endpoint_(socket_.endpoint()),
      options_(std::move(options)),
      // Behind the socket of a TLS connection stands a thread, not the peer; a simulated network
      // carries bytes alone.
      takes_descriptors_(is_unix_socket(socket_.fd()) && World::current() == nullptr &&
                         socket_.peer().family() != Address::Family::tcp) {
  // It ends with its peer, and lends memory, which belongs to one connection.
  if (peer_.family() == Address::Family::unix_socket) options_.resumable = false;
}

void ChannelState::set_open(std::string peer_body) {
  peer_body_ = std::move(peer_body);
  stage_ = Stage::open;
  std::lock_guard lock(mutex_);
  may_write_ = true;
  // What was sent before.
  if (!queue_.empty()) arm_write_locked();
}

void ChannelState::start(ChannelCallbacks callbacks) {
  auto shared = std::make_shared<const ChannelCallbacks>(std::move(callbacks));
  loop_.post([self = shared_from_this(), shared = std::move(shared)] {
    TESON_CHECK(!self->callbacks_ && "a channel is started once");
    self->callbacks_ = shared;
    self->begin();
  });
}

void ChannelState::begin() {
  if (stage_ == Stage::ended) {
    std::optional<Error> error;
    {
      std::lock_guard lock(mutex_);
      error = closed_;
    }
    const auto callbacks = std::exchange(callbacks_, nullptr);
    if (callbacks->on_closed) callbacks->on_closed(*error);
  } else if (stage_ == Stage::open) {
    const auto callbacks = callbacks_;
    if (callbacks->on_open) callbacks->on_open();
    if (stage_ == Stage::open) begin_reading();
  } else {
    shake_hands();
  }
}

void ChannelState::shake_hands() {
  stage_ = Stage::handshake;
  {
    std::lock_guard lock(mutex_);
    handshake_ = std::make_unique<LoopHandshake>(loop_, std::move(socket_), options_.handshake);
  }
  handshake_->start(options_.handshake_deadline, [this](Result<AuthenticatedSocket> peer) {
    const auto self = shared_from_this();
    if (!peer) return finish(std::move(peer).error());
    handshake_.reset();
    {
      std::lock_guard lock(mutex_);
      socket_ = std::move(peer->socket);
    }
    set_open(std::move(peer->body));
    begin();
  });
}

Watch& ChannelState::watch() {
  if (!watch_.active()) watch_ = loop_.watch(socket_.fd());
  return watch_;
}

void ChannelState::detach() {
  loop_.run([this] {
    reclaim();
    callbacks_.reset();
    finish({ErrorKind::aborted, "the channel was dropped here"});
  });
}

void ChannelState::finish(Error error) {
  if (stage_ == Stage::ended) return;
  const auto self = shared_from_this();
  reclaim();
  stage_ = Stage::ended;
  handshake_.reset();
  watch_.cancel();
  {
    std::lock_guard lock(mutex_);
    // close() may have said why already.
    if (!closed_) closed_ = std::move(error);
    error = *closed_;
    if (error.kind == ErrorKind::aborted) say_ended_locked();
    may_write_ = false;
    queue_.clear();
    queued_bytes_ = 0;
    kept_.clear();
    kept_bytes_ = 0;
    // The peer may still be reading, and can no longer say when it is done.
    for (const auto& [sequence, payload] : lent_)
      payload.block()->retire();
    lent_.clear();
    lent_bytes_ = 0;
    socket_.close();
  }
  drained_.notify_all();
  filling_.reset();
  descriptors_.clear();
  const auto callbacks = std::exchange(callbacks_, nullptr);
  if (callbacks && callbacks->on_closed) callbacks->on_closed(error);
}

}  // namespace teson::net
