#include "teson/quorum/uplink.h"

#include <algorithm>
#include <mutex>
#include <utility>

#include <sys/eventfd.h>
#include <unistd.h>

#include "teson/base/check.h"
#include "teson/base/log.h"
#include "teson/net/channel.h"
#include "teson/net/codec.h"
#include "teson/net/socket.h"

namespace teson::quorum {

Uplink::Uplink(net::Loop& loop, UplinkOptions options)
    : loop_(loop), options_(std::move(options)), cancel_(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {
  TESON_CHECK(cancel_.get() >= 0);
}

void Uplink::start() {
  thread_ = Thread("teson-uplink", [this] { run(); });
}

Uplink::~Uplink() {
  close();
}

bool Uplink::send(const ToLighthouse& message) {
  std::shared_ptr<net::Channel> channel;
  {
    const std::lock_guard lock(mutex_);
    channel = channel_;
  }
  if (!channel) return false;
  const Result<void> sent = channel->send(0, net::encode(message));
  if (!sent && sent.error().kind == ErrorKind::overloaded) channel->close();
  return sent.has_value();
}

bool Uplink::is_up() const {
  const std::lock_guard lock(mutex_);
  return channel_ != nullptr && !down_;
}

void Uplink::renew() {
  std::shared_ptr<net::Channel> channel;
  {
    const std::lock_guard lock(mutex_);
    channel = channel_;
  }
  if (channel) channel->close();
}

void Uplink::stop_soon() {
  const std::lock_guard lock(mutex_);
  stopping_ = true;
  const std::uint64_t one = 1;
  [[maybe_unused]] const auto written = ::write(cancel_.get(), &one, sizeof(one));
  changed_.notify_all();
}

bool Uplink::wait_down(Instant deadline) {
  std::unique_lock lock(mutex_);
  return changed_.wait_until(lock, deadline, [this] { return channel_ == nullptr || down_; });
}

void Uplink::close() {
  stop_soon();
  renew();
  if (thread_.joinable()) thread_.join();
}

bool Uplink::wait_before_retry(Duration delay) {
  std::unique_lock lock(mutex_);
  changed_.wait_for(lock, delay, [this] { return stopping_; });
  return !stopping_;
}

std::shared_ptr<net::Channel> Uplink::connect_once() {
  net::ChannelOptions options;
  options.handshake.job_id = options_.job;
  options.handshake.purpose = "quorum";
  options.handshake.secret = options_.secret;
  options.payload_bytes_max = message_bytes_max;
  options.outgoing_bytes_max = outgoing_bytes_max;
  const Instant deadline = now() + connect_max;
  auto socket = net::connect(options_.lighthouse, deadline, cancel_.get());
  if (!socket) {
    failed(socket.error(), false);
    return nullptr;
  }
  auto channel = net::Channel::open(loop_, std::move(*socket), net::HandshakeRole::initiator,
                                    std::move(options), deadline, cancel_.get());
  if (!channel) {
    failed(channel.error(), true);
    return nullptr;
  }
  first_contact_.reset();
  retry_max_ = retry_last;
  return std::move(*channel);
}

void Uplink::failed(const Error& error, bool is_answered) {
  if (error.kind == ErrorKind::aborted) return;
  using Finding = FirstContact::Finding;
  const Finding finding =
      first_contact_ ? first_contact_->failed(error, is_answered, now()) : Finding::not_yet;
  retry_max_ = finding == Finding::doubtful ? retry_last_doubtful : retry_last;
  if (finding == Finding::wrong) {
    stop_soon();
    options_.on_refused({ErrorKind::invalid, error.in("connecting to the lighthouse").message});
  } else if (options_.on_unreachable) {
    options_.on_unreachable(error);
  }
}

void Uplink::run() {
  Duration delay = retry_first;
  while (true) {
    std::shared_ptr<net::Channel> channel = connect_once();
    if (!channel) {
      if (!wait_before_retry(delay)) return;
      delay = std::min(2 * delay, retry_max_);
      continue;
    }
    const bool is_queued = channel->send(0, net::encode(options_.make_first())).has_value();
    {
      const std::lock_guard lock(mutex_);
      // Whoever stopped this meanwhile saw no channel to close, and waits for this thread.
      if (stopping_) return;
      channel_ = channel;
      down_ = !is_queued;
    }
    options_.on_link(true);
    channel->start({.on_open = {},
                    .on_message =
                        [this](net::Message message) {
                          auto unpacked = net::decode<FromLighthouse>(message.payload.text());
                          if (unpacked) return options_.on_message(*unpacked);
                          log_warning("quorum", "from the lighthouse: {}",
                                      unpacked.error().describe());
                        },
                    .on_closed =
                        [this](const Error&) {
                          const std::lock_guard lock(mutex_);
                          down_ = true;
                          changed_.notify_all();
                        }});
    const Instant began = now();
    {
      std::unique_lock lock(mutex_);
      changed_.wait(lock, [this] { return down_; });
      channel_.reset();
      changed_.notify_all();
    }
    channel.reset();
    options_.on_link(false);
    // A link that lived is made again at once; one that is refused again and again is not hammered
    // at.
    if (now() - began > retry_last) delay = retry_first;
    if (!wait_before_retry(delay)) return;
    delay = std::min(2 * delay, retry_last);
  }
}

}  // namespace teson::quorum
