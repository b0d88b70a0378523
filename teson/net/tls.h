#pragma once

#include <memory>
#include <string>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/net/address.h"
#include "teson/net/certificates.h"
#include "teson/net/handshake.h"
#include "teson/net/socket.h"

namespace teson::net {

/// Encrypts a connection whose address begins with `tls:`, and returns any other as it is. TLS 1.3
/// with a key made from the job's secret (RFC 8446, 2.2): both ends prove that they know it before
/// anything else is said, and nobody between them reads or changes what follows, not even who
/// learns the secret later.
///
/// What is returned is an ordinary socket, to a thread that encrypts; the thread ends with the
/// connection, or with this process, after it has sent what was said before. The initiator waits
/// for the other end's proof: `invalid` if it has another secret or speaks no TLS, `timed_out`, or
/// `aborted` by cancel_fd. The acceptor gets its socket at once; a peer without the secret is
/// closed then, and logged. Threads: any.
///
/// With certificates (`tls`, or else TESON_TLS_CERT, _KEY and _CA) every TCP connection is
/// encrypted, also to a `tcp:` address, and they replace the key made from the secret.
Result<Socket> encrypt(Socket socket, HandshakeRole role, const std::string& secret,
                       Instant deadline, int cancel_fd = -1, std::shared_ptr<Tls> tls = {});

/// What is wrong with an address that begins with `tls:` where no secret was given.
Error without_secret(const Address& address);

}  // namespace teson::net
