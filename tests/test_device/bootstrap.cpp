#include "tests/test_device/bootstrap.h"

#include <set>
#include <utility>

#include <c10/util/Exception.h>

namespace teson::test_device {

Bootstrap::Bootstrap(std::string id, RankIdentity self)
    : id_(std::move(id)),
      self_(self),
      listener_(LocalSocket::listen(name_of(self.rank))),
      peers_(self.ranks) {}

std::deque<PeerLink> Bootstrap::progress(std::vector<pollfd>& waits) {
  for (int rank = 0; rank < self_.ranks; ++rank) {
    LocalSocket& outgoing = peers_[rank].outgoing;
    if (outgoing.is_open()) continue;
    outgoing = LocalSocket::connect(name_of(rank));
    if (outgoing.is_open()) outgoing.write_value(self_);
  }
  for (auto socket = listener_.accept(); socket.is_open(); socket = listener_.accept())
    unidentified_.push_back(std::move(socket));
  for (LocalSocket& socket : unidentified_) {
    RankIdentity peer;
    if (!socket.is_open() || !socket.read_value(peer)) continue;
    TORCH_CHECK(peer.ranks == self_.ranks, "rank ", peer.rank, " expects ", peer.ranks,
                " ranks, but rank ", self_.rank, " expects ", self_.ranks);
    peers_.at(peer.rank).incoming = std::exchange(socket, {});
    peers_.at(peer.rank).identity = peer;
  }
  for (const Peer& peer : peers_) {
    if (peer.outgoing.is_open() && peer.incoming.is_open()) continue;
    waits.push_back({listener_.descriptor(), POLLIN, 0});
    return {};
  }
  std::set<std::pair<std::size_t, int>> devices;
  std::deque<PeerLink> links;
  for (Peer& peer : peers_) {
    TORCH_CHECK(devices.emplace(peer.identity.host, peer.identity.device_index).second,
                "Duplicate GPU detected: two ranks use device ", peer.identity.device_index);
    links.emplace_back(std::move(peer.outgoing), std::move(peer.incoming));
  }
  return links;
}

}  // namespace teson::test_device
