#include "teson/comm/acceptor.h"

#include <algorithm>
#include <cerrno>
#include <mutex>
#include <utility>

#include <fmt/core.h>
#include <sys/eventfd.h>

#include "teson/base/append.h"
#include "teson/base/log.h"
#include "teson/comm/frames.h"
#include "teson/net/codec.h"
#include "teson/net/frame.h"

namespace teson::comm {
namespace {

Error epoch_is_over(std::uint64_t epoch, std::uint64_t floor) {
  return {ErrorKind::aborted,
          fmt::format("epoch {} is over: this process is at epoch {} or later", epoch, floor)};
}

void refuse(net::Socket& socket, const Error& reason) {
  log_debug("comm", "refused a connection: {}", reason.message);
  send_refusal(socket, 0, reason);
  socket.close();
}

// A whole small frame at once. It fits: nothing else has been sent but the handshake. If the peer
// is gone, the next receive will say so.
void send_notice(net::Socket& socket, net::FrameHeader header, std::string_view text) {
  const auto payload = std::as_bytes(std::span(text.substr(0, notice_bytes_max)));
  header.payload_bytes = payload.size();
  header.payload_checksum = net::frame_checksum(payload);
  const auto encoded = net::encode_frame_header(header);
  std::vector<std::byte> frame(encoded.begin(), encoded.end());
  append(frame, payload);
  (void)socket.send_some(frame);
}

}  // namespace

void send_welcome(net::Socket& socket, std::uint64_t epoch) {
  send_notice(socket, {.kind = static_cast<std::uint16_t>(FrameKind::welcome), .epoch = epoch}, "");
}

void send_refusal(net::Socket& socket, std::uint64_t epoch, const Error& why) {
  send_notice(socket,
              {.kind = static_cast<std::uint16_t>(FrameKind::refused),
               .flags = static_cast<std::uint16_t>(why.kind),
               .epoch = epoch},
              why.message);
}

Result<std::unique_ptr<Acceptor>> Acceptor::start(const HostTransportOptions& options) {
  Fd arrived(::eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC));
  if (!arrived) return fail_errno("eventfd for a transport", errno);
  std::unique_ptr<Acceptor> acceptor(new Acceptor(options, std::move(arrived)));
  net::HandshakeOptions handshake{.job_id = options.job_id,
                                  .purpose = "comm",
                                  .secret = options.secret,
                                  .body = net::encode(RankHello{.instance = options.instance})};
  TESON_TRY(acceptor->listener_,
            net::AuthenticatedListener::listen(
                acceptor->loop_, options.address,
                {.handshake = std::move(handshake), .expected_peers = options.expected_peers},
                [self = acceptor.get()](net::AuthenticatedSocket peer) {
                  self->arrive(std::move(peer));
                }));
  return acceptor;
}

Acceptor::Acceptor(const HostTransportOptions& options, Fd arrived)
    : held_time_max_(options.held_time_max),
      held_connections_max_(options.held_connections_max + options.expected_peers),
      arrived_(std::move(arrived)) {}

Acceptor::~Acceptor() {
  listener_.reset();
  loop_.stop();
}

std::vector<Arrival> Acceptor::take_if(const std::function<bool(const Arrival&)>& fits) {
  const std::lock_guard lock(mutex_);
  std::vector<Arrival> taken;
  std::erase_if(held_, [&](Arrival& arrival) {
    if (!fits(arrival)) return false;
    taken.push_back(std::move(arrival));
    return true;
  });
  return taken;
}

std::vector<Arrival> Acceptor::take(std::uint64_t epoch) {
  eventfd_t count = 0;
  (void)::eventfd_read(arrived_.get(), &count);
  return take_if([&](const Arrival& arrival) { return arrival.hello.epoch == epoch; });
}

void Acceptor::refuse_below(std::uint64_t epoch) {
  {
    const std::lock_guard lock(mutex_);
    floor_ = std::max(floor_, epoch);
  }
  listener_->renew();
  for (Arrival& late : take_if([&](const Arrival& arrival) { return arrival.hello.epoch < epoch; }))
    refuse(late.socket, epoch_is_over(late.hello.epoch, epoch));
}

void Acceptor::arrive(net::AuthenticatedSocket peer) {
  const auto held = net::decode<RankHello>(peer.body).and_then(
      [&](const RankHello& hello) { return hold(peer.socket, hello); });
  if (!held) return refuse(peer.socket, held.error());
  ::eventfd_write(arrived_.get(), 1);
}

Result<void> Acceptor::hold(net::Socket& socket, const RankHello& hello) {
  if (hello.size > group_size_max || hello.from >= hello.size || hello.to >= hello.size) {
    return fail(ErrorKind::invalid, fmt::format("impossible group: rank {} to rank {} of {}",
                                                hello.from, hello.to, hello.size));
  }
  const std::lock_guard lock(mutex_);
  if (hello.epoch < floor_) return fail(epoch_is_over(hello.epoch, floor_));
  if (held_.size() >= held_connections_max_) {
    return fail(ErrorKind::overloaded,
                fmt::format("{} connections wait here already", held_.size()));
  }
  const Instant since = now();
  held_.push_back(
      {std::move(socket), hello, since, loop_.after(held_time_max_, [this] { expire(); })});
  return {};
}

void Acceptor::expire() {
  const Instant oldest = now() - held_time_max_;
  for (Arrival& late : take_if([&](const Arrival& arrival) { return arrival.since <= oldest; })) {
    refuse(late.socket, {ErrorKind::timed_out,
                         fmt::format("epoch {} did not start here in time", late.hello.epoch)});
  }
}

}  // namespace teson::comm
