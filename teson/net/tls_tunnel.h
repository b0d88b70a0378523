#pragma once

// One encrypted connection; not for use outside net/.

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>

#include <openssl/ssl.h>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/base/fd.h"
#include "teson/net/handshake.h"
#include "teson/net/socket.h"

namespace teson::net {

/// What OpenSSL says went wrong on this thread; empties its list.
std::string openssl_errors();
/// Returns a context with the settings that every tunnel needs. The caller frees it.
SSL_CTX* new_tls_context();

/// Carries bytes between a TCP socket, encrypted, and a local one, plain. Holds at most two
/// buffers' worth: a slow end holds up the other. One thread, on which SIGPIPE is blocked.
class TlsTunnel {
 public:
  /// Also the key, which is its app data.
  struct Free {
    void operator()(SSL* ssl) const {
      SSL_SESSION_free(static_cast<SSL_SESSION*>(SSL_get_app_data(ssl)));
      SSL_free(ssl);
    }
  };
  using SslPtr = std::unique_ptr<SSL, Free>;
  /// Told once, how the handshake has ended.
  using Proven = std::function<void(const Result<void>&)>;

  /// `outer` is the other end of `plain`, which the program uses.
  TlsTunnel(SslPtr ssl, HandshakeRole role, Socket encrypted, Fd plain, const Socket& outer,
            Proven proven);
  /// Tells `proven`, if it has not been told.
  ~TlsTunnel();
  TlsTunnel(const TlsTunnel&) = delete;
  TlsTunnel& operator=(const TlsTunnel&) = delete;

  /// Until the connection has ended, at either side; a second at most once `ending_fd` is readable.
  void run(int ending_fd);

  /// The bytes that the tunnel behind this outer socket has taken from it, and that have not come
  /// to the peer's machine yet. 0 for a socket without a tunnel. Threads: any.
  static std::size_t backlog_behind(const Socket& outer);

 private:
  static constexpr std::size_t buffer_bytes = std::size_t{64} << 10;
  struct Bytes {
    std::array<std::byte, buffer_bytes> data;
    std::size_t begin = 0;
    std::size_t end = 0;
    bool empty() const { return begin == end; }
    std::span<std::byte> held() { return std::span(data).subspan(begin, end - begin); }
    void consume(std::size_t bytes);
  };
  enum class Moved : std::uint8_t { some, nothing, ended };

  /// Does what can be done now. False: the connection has ended, at either side.
  bool step();
  /// For poll, after a step; 0: not at all, for its end would be told again and again.
  short encrypted_events() const;
  short plain_events() const;
  Moved shake_hands();
  Moved read_encrypted();
  Moved write_plain();
  Moved read_plain();
  Moved write_encrypted();
  /// What the result of an SSL call means for the poll, and for the connection.
  Moved judge(int result);
  std::string reason_of_failure() const;
  void tell(const Result<void>& result);

  SslPtr ssl_;
  Socket encrypted_;
  Fd plain_;
  const std::uint64_t outer_cookie_;
  Proven proven_;
  Bytes incoming_;
  Bytes outgoing_;
  std::atomic<std::size_t> outgoing_bytes_ = 0;  ///< for other threads
  bool ready_ = false;
  bool plain_closed_ = false;  ///< what it has said is still carried, for last_words_max
  std::optional<Instant> give_up_;
  bool wants_to_read_ = true;    ///< the last SSL calls did, of the encrypted socket
  bool wants_to_write_ = false;  ///< the same
};

}  // namespace teson::net
