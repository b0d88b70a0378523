#include "teson/net/tls.h"

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <list>
#include <memory>
#include <mutex>
#include <span>
#include <utility>

#include <fmt/format.h>
#include <openssl/ssl.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <unistd.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/base/log.h"
#include "teson/base/thread.h"
#include "teson/net/tls_tunnel.h"

namespace teson::net {

namespace {

constexpr std::string_view key_label = "teson tls key";
/// TLS_AES_128_GCM_SHA256.
constexpr unsigned char cipher_id[] = {0x13, 0x01};
constexpr const char* cipher_name = "TLS_AES_128_GCM_SHA256";
/// What the key is called on the wire; each connection has one.
constexpr std::string_view key_name = "job";
/// As much as the system allows: fewer changes of threads.
constexpr int local_buffer_bytes = 4 << 20;
constexpr Duration refusal_log_interval = std::chrono::seconds(1);

SSL_SESSION* key_of(SSL* ssl) {
  auto* const key = static_cast<SSL_SESSION*>(SSL_get_app_data(ssl));
  SSL_SESSION_up_ref(key);
  return key;
}

int offer_key(SSL* ssl, const EVP_MD*, const unsigned char** name, std::size_t* bytes,
              SSL_SESSION** key) {
  *name = reinterpret_cast<const unsigned char*>(key_name.data());
  *bytes = key_name.size();
  *key = key_of(ssl);
  return 1;
}

int find_key(SSL* ssl, const unsigned char* name, std::size_t bytes, SSL_SESSION** key) {
  const bool is_ours = std::ranges::equal(std::span(name, bytes), key_name);
  *key = is_ours ? key_of(ssl) : nullptr;
  return 1;
}

SSL_CTX* context() {
  static const std::unique_ptr<SSL_CTX, void (*)(SSL_CTX*)> made = [] {
    std::unique_ptr<SSL_CTX, void (*)(SSL_CTX*)> fresh(new_tls_context(), SSL_CTX_free);
    TESON_CHECK(SSL_CTX_set_ciphersuites(fresh.get(), cipher_name) == 1, openssl_errors());
    SSL_CTX_set_psk_use_session_callback(fresh.get(), &offer_key);
    SSL_CTX_set_psk_find_session_callback(fresh.get(), &find_key);
    return fresh;
  }();
  return made.get();
}

/// A fresh connection's state, which keeps the key.
Result<TlsTunnel::SslPtr> make_ssl(const std::string& secret) {
  TlsTunnel::SslPtr ssl(SSL_new(context()));
  const auto key = hmac_sha256(secret, std::as_bytes(std::span(key_label)));
  SSL_SESSION* const session = SSL_SESSION_new();
  if (ssl && session != nullptr &&
      SSL_SESSION_set1_master_key(session, reinterpret_cast<const unsigned char*>(key.data()),
                                  key.size()) == 1 &&
      SSL_SESSION_set_cipher(session, SSL_CIPHER_find(ssl.get(), cipher_id)) == 1 &&
      SSL_SESSION_set_protocol_version(session, TLS1_3_VERSION) == 1 &&
      SSL_set_app_data(ssl.get(), session) == 1)
    return ssl;
  SSL_SESSION_free(session);
  return fail(ErrorKind::failed, "TLS: " + openssl_errors());
}

Result<TlsTunnel::SslPtr> make_ssl(const Tls& tls) {
  TlsTunnel::SslPtr ssl(SSL_new(tls.context()));
  if (!ssl) return fail(ErrorKind::failed, "TLS: " + openssl_errors());
  return ssl;
}

/// The threads of this process's encrypted connections.
class Tunnels {
 public:
  static Tunnels& instance() {
    static Tunnels tunnels;
    return tunnels;
  }
  /// Gives the last words of all connections a moment.
  ~Tunnels() {
    // A forked child has none of these threads: the list is left as it is.
    if (::getpid() != owner_) {
      (void)running_.release();
      return;
    }
    ::eventfd_write(ending_.get(), 1);
    for (Running& each : *running_)
      each.thread.join();
  }

  void run(std::unique_ptr<TlsTunnel> tunnel) {
    const std::lock_guard lock(mutex_);
    for (auto each = running_->begin(); each != running_->end();) {
      if (each->has_ended) each->thread.join();
      each = each->has_ended ? running_->erase(each) : std::next(each);
    }
    Running& own = running_->emplace_back();
    own.thread =
        Thread("teson-tls", [this, &own, tunnel = std::shared_ptr(std::move(tunnel))]() mutable {
          tunnel->run(ending_.get());
          tunnel.reset();
          own.has_ended = true;
        });
  }

  /// Strangers do not fill the log.
  void note_refused(const Error& error) {
    const std::lock_guard lock(log_mutex_);
    if (error.kind != ErrorKind::invalid || now() < quiet_until_) return;
    quiet_until_ = now() + refusal_log_interval;
    log_warning("net", "turned away a connection: {}", error.message);
  }

 private:
  Tunnels() : ending_(::eventfd(0, EFD_CLOEXEC)) { TESON_CHECK(ending_, errno); }

  struct Running {
    Thread thread;
    std::atomic<bool> has_ended = false;
  };
  const Fd ending_;
  const pid_t owner_ = ::getpid();
  std::mutex mutex_;
  std::unique_ptr<std::list<Running>> running_ = std::make_unique<std::list<Running>>();
  std::mutex log_mutex_;
  Instant quiet_until_{};
};

/// How a handshake has ended. Shared with its thread, which may tell when nobody waits any more.
struct Proof {
  Fd told{::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)};
  std::mutex mutex;
  Result<void> result;
};

}  // namespace

Error without_secret(const Address& address) {
  return {ErrorKind::invalid,
          address.to_string() + ": encryption needs the job's secret; set it at both ends"};
}

Result<Socket> encrypt(Socket socket, HandshakeRole role, const std::string& secret,
                       Instant deadline, int cancel_fd, std::shared_ptr<Tls> tls) {
  TESON_TRY(tls, Tls::for_address(socket.peer(), std::move(tls)));
  if (!tls && !socket.peer().encrypted()) return socket;
  if (!tls && secret.empty()) return fail(without_secret(socket.peer()));
  const std::string peer = socket.peer().to_string();
  int fds[2];
  if (::socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0, fds) != 0)
    return fail_errno("socketpair for TLS", errno);
  for (const int fd : fds)
    ::setsockopt(fd, SOL_SOCKET, SO_SNDBUF, &local_buffer_bytes, sizeof(local_buffer_bytes));
  Socket plain(Fd{fds[0]}, socket.peer(), socket.endpoint());
  Fd inner(fds[1]);
  TESON_TRY(auto ssl, tls ? make_ssl(*tls) : make_ssl(secret));
  const auto start = [&](TlsTunnel::Proven proven) {
    Tunnels::instance().run(std::make_unique<TlsTunnel>(
        std::move(ssl), role, std::move(socket), std::move(inner), plain, std::move(proven)));
  };
  if (role == HandshakeRole::acceptor) {
    start([](const Result<void>& result) {
      if (!result) Tunnels::instance().note_refused(result.error());
    });
    return plain;
  }
  const auto proof = std::make_shared<Proof>();
  if (!proof->told) return fail_errno("eventfd", errno);
  start([proof](const Result<void>& result) {
    {
      const std::lock_guard lock(proof->mutex);
      proof->result = result;
    }
    ::eventfd_write(proof->told.get(), 1);
  });
  if (auto waited = wait_for(proof->told.get(), POLLIN, deadline, cancel_fd); !waited)
    return fail(std::move(waited).error().in(peer + ": TLS handshake"));
  const std::lock_guard lock(proof->mutex);
  if (!proof->result) return Failure(proof->result.error());
  return plain;
}

}  // namespace teson::net
