#include "teson/net/tls_tunnel.h"

#include <algorithm>
#include <cerrno>
#include <iterator>
#include <map>
#include <mutex>
#include <utility>

#include <fmt/format.h>
#include <linux/sockios.h>
#include <openssl/err.h>
#include <poll.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

#include "teson/base/check.h"
#include "teson/base/log.h"

namespace teson::net {

namespace {

/// How long a connection that was closed here may take to bring what was said before.
constexpr Duration last_words_max = std::chrono::seconds(10);
/// The same when this process ends.
constexpr Duration ending_max = std::chrono::seconds(1);
/// How often a connection that is ending is looked at.
constexpr int last_words_interval_ms = 100;

// The kernel's number for a socket, which unlike a descriptor is never used again.
std::uint64_t cookie_of(const Socket& socket) {
  std::uint64_t cookie = 0;
  socklen_t size = sizeof(cookie);
  ::getsockopt(socket.fd(), SOL_SOCKET, SO_COOKIE, &cookie, &size);
  return cookie;
}

struct LivingTunnels {
  std::mutex mutex;
  std::map<std::uint64_t, const TlsTunnel*> by_outer_cookie;
};

// It is never destroyed, since tunnels still end while the process exits.
LivingTunnels& living_tunnels() {
  static auto* const living = new LivingTunnels();
  return *living;
}

}  // namespace

std::string openssl_errors() {
  std::string text;
  while (const unsigned long code = ERR_get_error()) {
    const char* const reason = ERR_reason_error_string(code);
    if (!text.empty()) text += ", ";
    text += reason == nullptr ? fmt::format("error {:x}", code) : reason;
  }
  return text.empty() ? "no reason given" : text;
}

SSL_CTX* new_tls_context() {
  SSL_CTX* const fresh = SSL_CTX_new(TLS_method());
  TESON_CHECK(fresh != nullptr, openssl_errors());
  SSL_CTX_set_min_proto_version(fresh, TLS1_3_VERSION);
  SSL_CTX_set_mode(fresh, SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER);
  SSL_CTX_set_session_cache_mode(fresh, SSL_SESS_CACHE_OFF);
  SSL_CTX_set_num_tickets(fresh, 0);
  return fresh;
}

TlsTunnel::TlsTunnel(SslPtr ssl, HandshakeRole role, Socket encrypted, Fd plain,
                     const Socket& outer, Proven proven)
    : ssl_(std::move(ssl)),
      encrypted_(std::move(encrypted)),
      plain_(std::move(plain)),
      outer_cookie_(cookie_of(outer)),
      proven_(std::move(proven)) {
  SSL_set_fd(ssl_.get(), encrypted_.fd());
  if (role == HandshakeRole::initiator) {
    SSL_set_connect_state(ssl_.get());
    // Without a CA no certificate is trusted: only who has the key gets through.
    SSL_set_verify(ssl_.get(), SSL_VERIFY_PEER, nullptr);
  } else {
    SSL_set_accept_state(ssl_.get());
  }
  const std::lock_guard lock(living_tunnels().mutex);
  if (outer_cookie_ != 0) living_tunnels().by_outer_cookie[outer_cookie_] = this;
}

std::size_t TlsTunnel::backlog_behind(const Socket& outer) {
  if (outer.peer().family() != Address::Family::tcp) return 0;
  const std::lock_guard lock(living_tunnels().mutex);
  const auto found = living_tunnels().by_outer_cookie.find(cookie_of(outer));
  if (found == living_tunnels().by_outer_cookie.end()) return 0;
  int unacknowledged = 0;
  ::ioctl(found->second->encrypted_.fd(), SIOCOUTQ, &unacknowledged);
  return found->second->outgoing_bytes_ + static_cast<std::size_t>(unacknowledged);
}

TlsTunnel::~TlsTunnel() {
  {
    const std::lock_guard lock(living_tunnels().mutex);
    living_tunnels().by_outer_cookie.erase(outer_cookie_);
  }
  tell(fail(ErrorKind::disconnected,
            encrypted_.peer().to_string() + ": the connection ended before the TLS handshake did"));
}

void TlsTunnel::Bytes::consume(std::size_t bytes) {
  begin += bytes;
  if (begin == end) begin = end = 0;
}

void TlsTunnel::run(int ending_fd) {
  bool is_ending = false;
  while (step()) {
    const auto polled = [](int fd, short events) {
      return pollfd{.fd = events == 0 ? -1 : fd, .events = events, .revents = 0};
    };
    pollfd fds[] = {polled(encrypted_.fd(), encrypted_events()),
                    polled(plain_.get(), plain_events()),
                    polled(ending_fd, is_ending ? 0 : POLLIN)};
    if (::poll(fds, std::size(fds), give_up_ ? last_words_interval_ms : -1) <= 0) continue;
    if ((fds[1].revents & (POLLHUP | POLLERR | POLLRDHUP)) != 0) plain_closed_ = true;
    if (fds[2].revents == 0) continue;
    is_ending = true;
    give_up_ = std::min(give_up_.value_or(Instant::max()), now() + ending_max);
  }
}

bool TlsTunnel::step() {
  wants_to_read_ = wants_to_write_ = false;
  if (plain_closed_ && !give_up_) give_up_ = now() + last_words_max;
  if ((plain_closed_ && !ready_) || (give_up_ && now() >= *give_up_)) return false;
  while (true) {
    if (!ready_) {
      const Moved moved = shake_hands();
      if (moved == Moved::ended) return false;
      if (moved == Moved::nothing) return true;
    }
    Moved in = incoming_.empty() && !plain_closed_ ? read_encrypted() : Moved::nothing;
    // What came before the end is still handed on.
    if (!incoming_.empty() && write_plain() == Moved::some) in = Moved::some;
    if (in == Moved::ended) return false;
    const Moved out = outgoing_.empty() ? read_plain() : Moved::nothing;
    const Moved written = outgoing_.empty() ? Moved::nothing : write_encrypted();
    if (written == Moved::ended) return false;
    if (out == Moved::ended) {
      SSL_shutdown(ssl_.get());
      return false;
    }
    if (in != Moved::some && out != Moved::some && written != Moved::some) return true;
  }
}

short TlsTunnel::encrypted_events() const {
  int events = wants_to_write_ ? POLLOUT : 0;
  if (wants_to_read_) events |= POLLIN;
  return static_cast<short>(events);
}

short TlsTunnel::plain_events() const {
  if (!ready_) return POLLRDHUP;
  int events = incoming_.empty() ? 0 : POLLOUT;
  if (outgoing_.empty()) events |= POLLIN;
  return static_cast<short>(events);
}

TlsTunnel::Moved TlsTunnel::shake_hands() {
  ERR_clear_error();
  const int result = SSL_do_handshake(ssl_.get());
  if (result == 1) {
    ready_ = true;
    tell({});
    return Moved::some;
  }
  return judge(result);
}

TlsTunnel::Moved TlsTunnel::read_encrypted() {
  ERR_clear_error();
  const int result =
      SSL_read(ssl_.get(), incoming_.data.data(), static_cast<int>(incoming_.data.size()));
  if (result <= 0) return judge(result);
  incoming_.end = static_cast<std::size_t>(result);
  return Moved::some;
}

TlsTunnel::Moved TlsTunnel::write_encrypted() {
  ERR_clear_error();
  const auto bytes = outgoing_.held();
  const int result = SSL_write(ssl_.get(), bytes.data(), static_cast<int>(bytes.size()));
  if (result <= 0) return judge(result);
  outgoing_.consume(static_cast<std::size_t>(result));
  outgoing_bytes_ = outgoing_.held().size();
  return Moved::some;
}

TlsTunnel::Moved TlsTunnel::write_plain() {
  const auto bytes = incoming_.held();
  const ssize_t sent =
      ::send(plain_.get(), bytes.data(), bytes.size(), MSG_NOSIGNAL | MSG_DONTWAIT);
  if (sent < 0 && (errno == EAGAIN || errno == EINTR)) return Moved::nothing;
  plain_closed_ = sent < 0;
  incoming_.consume(plain_closed_ ? bytes.size() : static_cast<std::size_t>(sent));
  return Moved::some;
}

TlsTunnel::Moved TlsTunnel::read_plain() {
  const ssize_t received =
      ::recv(plain_.get(), outgoing_.data.data(), outgoing_.data.size(), MSG_DONTWAIT);
  if (received == 0) return Moved::ended;
  if (received < 0) return errno == EAGAIN || errno == EINTR ? Moved::nothing : Moved::ended;
  outgoing_.end = static_cast<std::size_t>(received);
  outgoing_bytes_ = outgoing_.end;
  return Moved::some;
}

TlsTunnel::Moved TlsTunnel::judge(int result) {
  const int why = SSL_get_error(ssl_.get(), result);
  if (why == SSL_ERROR_WANT_READ) {
    wants_to_read_ = true;
    return Moved::nothing;
  }
  if (why == SSL_ERROR_WANT_WRITE) {
    wants_to_write_ = true;
    return Moved::nothing;
  }
  // A peer that is killed says no farewell; what it says before is whole, for frames are.
  const bool said = why == SSL_ERROR_SSL &&
                    ERR_GET_REASON(ERR_peek_error()) != SSL_R_UNEXPECTED_EOF_WHILE_READING;
  const std::string reason = said ? reason_of_failure() : "the peer closed the connection";
  const auto error = fail(said ? ErrorKind::invalid : ErrorKind::disconnected,
                          fmt::format("{}: TLS: {}", encrypted_.peer().to_string(), reason));
  // That the peer does not take our proof comes after our part of the handshake.
  if (said && ready_) log_warning("net", "{}", error.value().message);
  tell(error);
  return Moved::ended;
}

std::string TlsTunnel::reason_of_failure() const {
  constexpr const char* secret_differs = "secret differs; give both ends the job's secret";
  switch (ERR_GET_REASON(ERR_peek_error())) {
    case SSL_R_BINDER_DOES_NOT_VERIFY:
    case SSL_R_SSLV3_ALERT_ILLEGAL_PARAMETER:  // what the other end says to the same
      return secret_differs;
    case SSL_R_TLSV1_ALERT_DECRYPT_ERROR:  // A newer OpenSSL says this instead.
      return SSL_get_app_data(ssl_.get()) != nullptr ? secret_differs : openssl_errors();
    case SSL_R_WRONG_VERSION_NUMBER:
      return "the peer speaks no TLS: it lacks the secret or TESON_TLS_CERT, "
             "or it is no program of Tesón";
    case SSL_R_CERTIFICATE_VERIFY_FAILED:
    case SSL_R_TLSV1_ALERT_UNKNOWN_CA:
      return openssl_errors() + "; both ends need a valid certificate from the CA in TESON_TLS_CA";
    default:
      return openssl_errors();
  }
}

void TlsTunnel::tell(const Result<void>& result) {
  if (const auto proven = std::exchange(proven_, nullptr)) proven(result);
}

}  // namespace teson::net
