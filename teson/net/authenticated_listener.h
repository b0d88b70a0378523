#pragma once

#include <cstddef>
#include <functional>
#include <memory>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/net/address.h"
#include "teson/net/handshake.h"
#include "teson/net/loop.h"

namespace teson::net {

class Tls;

struct AuthenticatedListenerOptions {
  /// The role is set by the listener.
  HandshakeOptions handshake;
  /// From the connection to the peer's proof: a silent peer is dropped after it.
  Duration handshake_deadline = std::chrono::seconds(5);
  /// Certificates for TCP. Null: those of TESON_TLS_CERT, _KEY and _CA, if these are set.
  std::shared_ptr<Tls> tls{};
  /// So many may connect at once, on top of `unauthenticated_max` and the usual backlog.
  std::size_t expected_peers = 0;
};

/// Accepts connections at an address and hands out those whose peers have proven that they belong
/// to the job. Destructor: stops listening, drops unfinished handshakes, waits for a running
/// callback (unless on the loop's thread).
class AuthenticatedListener {
 public:
  /// Connections whose handshake has not ended. One more drops one from the machine that has most
  /// of them: so whoever floods a listener stands in his own way.
  static constexpr std::size_t unauthenticated_max = 64;

  /// `on_accept` runs on the loop's thread. Strangers never reach it. Errors as of
  /// Listener::listen.
  static Result<std::unique_ptr<AuthenticatedListener>> listen(
      Loop& loop, const Address& address, AuthenticatedListenerOptions options,
      std::function<void(AuthenticatedSocket)> on_accept);
  ~AuthenticatedListener();
  AuthenticatedListener(const AuthenticatedListener&) = delete;
  AuthenticatedListener& operator=(const AuthenticatedListener&) = delete;

  /// Where it listens; a port 0 has become a number.
  const Address& address() const;
  /// Listens again if somebody has removed the socket's file. Threads: any.
  void renew();

 private:
  class State;
  explicit AuthenticatedListener(std::shared_ptr<State> state);
  std::shared_ptr<State> state_;
};

}  // namespace teson::net
