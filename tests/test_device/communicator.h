#pragma once

#include <deque>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "tests/test_device/bootstrap.h"
#include "tests/test_device/peer_link.h"
#include "tests/test_device/race_detector.h"

namespace teson::test_device {

struct Transfer {
  Access buffer;  ///< a receive writes it, a send reads it
  int peer = 0;
  int stream = 0;
  bool is_collective = false;  ///< a part of an all-gather
};

/// One rank of a non-blocking NCCL communicator. Misuse throws.
///
/// A group stays in progress until its peers take part, as in NCCL when it first connects them.
/// Transfers with an aborted peer succeed and deliver garbage. Those with a dead peer also stall
/// their stream until this rank aborts.
///
/// It refuses to carry data both within a host and between hosts, which NCCL would do slowly. The
/// buffers that NCCL allocates at a peer's first transfer are counted, but take no memory.
class Communicator {
 public:
  Communicator(const std::string& id, RankIdentity self, int channels)
      : self_(self), channels_(channels), bootstrap_(std::in_place, id, self) {}

  int rank() const { return self_.rank; }
  int ranks() const { return self_.ranks; }
  void validate(const Transfer& transfer) const;
  void start_group(std::vector<Transfer> transfers);

  /// Advances the initialization or the group for about 2 ms. Returns whether it is finished.
  bool progress();

  /// From the next group on, peers see an abort while this rank's stream stalls.
  void inject_garbage() { sends_garbage_ = true; }
  /// From the next group on, this rank's stream stalls, and peers hear nothing.
  void inject_stall() { is_stalled_ = true; }
  /// Notifies the peers and releases the stalled streams.
  void abort();

 private:
  void advance(std::vector<pollfd>& waits);
  void note_route(const Transfer& transfer);
  bool post_group();
  void finish_group();

  RankIdentity self_;
  int channels_;
  std::vector<bool> is_local_;  // by rank
  std::set<bool> carried_;      // the values of is_local_ that transfers have had
  std::set<std::string> buffers_;
  std::ptrdiff_t buffer_bytes_ = 0;
  std::optional<Bootstrap> bootstrap_;
  std::deque<PeerLink> links_;
  std::vector<Transfer> group_;
  bool is_posted_ = false;
  bool is_stalled_ = false;
  bool sends_garbage_ = false;
};

}  // namespace teson::test_device
