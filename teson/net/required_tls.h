#pragma once

#include "teson/net/handshake.h"
#include "teson/net/socket.h"

namespace teson::net {

/// Makes `encrypt` take a TCP connection with a secret as one to a `tls:` address. Only connections
/// whose purpose is gradients and weights, "comm" and "catch-up", follow their own address. Nothing
/// is encrypted in a simulation.
Socket require_tls(Socket socket, const HandshakeOptions& handshake);

}  // namespace teson::net
