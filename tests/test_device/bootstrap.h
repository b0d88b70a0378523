#pragma once

#include <deque>
#include <string>
#include <vector>

#include "tests/test_device/peer_link.h"

namespace teson::test_device {

struct RankIdentity {
  int rank = 0;
  int ranks = 0;
  int device_index = 0;
  std::size_t host = 0;  ///< a hash of its name
};

/// Connects the ranks that share a unique id, each to all and to itself.
class Bootstrap {
 public:
  Bootstrap(std::string id, RankIdentity self);

  /// Returns the links by rank, or none while a rank is missing; it then appends to `waits`.
  /// Throws if two ranks have the same device on one host, or disagree on their number.
  std::deque<PeerLink> progress(std::vector<pollfd>& waits);
  /// Once all are connected.
  bool is_local(int rank) const { return peers_.at(rank).identity.host == self_.host; }

 private:
  struct Peer {
    LocalSocket outgoing, incoming;
    RankIdentity identity;
  };

  std::string name_of(int rank) const { return id_ + '-' + std::to_string(rank); }

  std::string id_;
  RankIdentity self_;
  LocalSocket listener_;
  std::vector<LocalSocket> unidentified_;
  std::vector<Peer> peers_;
};

}  // namespace teson::test_device
