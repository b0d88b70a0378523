#pragma once

#include <memory>
#include <string>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/net/handshake.h"
#include "teson/net/socket.h"

struct ssl_ctx_st;

namespace teson::net {

/// The paths of one process's PEM files.
struct TlsFiles {
  std::string certificate;  ///< followed by any intermediate certificates
  std::string key;          ///< without a passphrase
  std::string authority;    ///< the only CA that is trusted

  /// Reads TESON_TLS_CERT, TESON_TLS_KEY and TESON_TLS_CA. The paths are empty if none is set.
  /// Setting only some of them is `invalid`.
  static Result<TlsFiles> from_environment();
};

/// Credentials for mutual TLS 1.3. Host names are not verified: every certificate that the CA has
/// signed is accepted, so use one CA per job. Threads: any.
class Tls : public std::enable_shared_from_this<Tls> {
 public:
  /// A file that is missing or malformed, or a key of another certificate, is `invalid`.
  static Result<std::shared_ptr<Tls>> load(const TlsFiles& files);
  /// Returns null if the environment names no files.
  static Result<std::shared_ptr<Tls>> from_environment();
  /// Returns the credentials to use for `address`: `given`, or else those of the environment.
  /// Unix sockets and simulations use none.
  static Result<std::shared_ptr<Tls>> for_address(const Address& address,
                                                  std::shared_ptr<Tls> given);

  /// Calls net::encrypt with these credentials.
  Result<Socket> wrap(Socket socket, HandshakeRole role, Instant deadline, int cancel_fd = -1);
  ssl_ctx_st* context() const { return context_.get(); }

 private:
  Tls() = default;
  std::shared_ptr<ssl_ctx_st> context_;
};

}  // namespace teson::net
