#include "teson/net/required_tls.h"

#include <utility>

#include "teson/base/world.h"

namespace teson::net {

Socket require_tls(Socket socket, const HandshakeOptions& handshake) {
  const Address peer = socket.peer();
  const bool carries_tensors = handshake.purpose == "comm" || handshake.purpose == "catch-up";
  if (carries_tensors || peer.family() != Address::Family::tcp || handshake.secret.empty() ||
      World::current() != nullptr)
    return socket;
  Address endpoint = socket.endpoint();
  return {socket.release(), Address::tcp(peer.host(), peer.port(), /*encrypted=*/true).value(),
          std::move(endpoint)};
}

}  // namespace teson::net
