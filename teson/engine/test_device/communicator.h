#pragma once

#include <deque>
#include <optional>
#include <string>
#include <vector>

#include "teson/engine/test_device/bootstrap.h"
#include "teson/engine/test_device/peer_link.h"
#include "teson/engine/test_device/race_detector.h"

namespace teson::test_device {

struct Transfer {
  Access buffer;  ///< a receive writes it, a send reads it
  int peer = 0;
  int stream = 0;
};

/// One rank of a non-blocking NCCL communicator. Misuse throws.
///
/// A group stays in progress until its peers take part, as in NCCL when it first connects them.
/// Transfers with an aborted peer succeed and deliver garbage. Those with a dead peer also stall
/// their stream until this rank aborts.
class Communicator {
 public:
  Communicator(const std::string& id, RankIdentity self)
      : self_(self), bootstrap_(std::in_place, id, self) {}

  int rank() const { return self_.rank; }
  void validate(const Transfer& transfer) const;
  void start_group(std::vector<Transfer> transfers);

  /// Advances the initialization or the group for about 2 ms. Returns whether it is finished.
  bool progress();

  /// From the next group on, peers see an abort while this rank's stream stalls.
  void inject_garbage() { sends_garbage_ = true; }
  /// Notifies the peers and releases the stalled streams.
  void abort();

 private:
  void advance(std::vector<pollfd>& waits);
  bool post_group();
  void finish_group();

  RankIdentity self_;
  std::optional<Bootstrap> bootstrap_;
  std::deque<PeerLink> links_;
  std::vector<Transfer> group_;
  bool is_posted_ = false;
  bool is_stalled_ = false;
  bool sends_garbage_ = false;
};

}  // namespace teson::test_device
