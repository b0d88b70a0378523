#include "tests/test_device/peer_link.h"

#include <limits>

#include <c10/util/Exception.h>

namespace teson::test_device {
namespace {

constexpr std::size_t abort_notice = std::numeric_limits<std::size_t>::max();
// This many sizes fit into one atomic write.
constexpr std::size_t receives_per_peer_max = 4096;

void check_sizes_match(std::size_t sent, std::size_t received) {
  TORCH_CHECK(sent == received, "size mismatch: ncclSend of ", sent, " bytes meets ncclRecv of ",
              received);
}

}  // namespace

void PeerLink::receive(std::span<std::byte> bytes) {
  TORCH_CHECK(receives_.size() < receives_per_peer_max, "a group has more than ",
              receives_per_peer_max, " receives from one peer");
  receives_.push_back({bytes});
  unannounced_receives_.push_back(bytes.size());
}

void PeerLink::progress(std::vector<pollfd>& waits) {
  if (sends_.empty() && unmatched_sends_.empty() && receives_.empty()) return;
  if (!unannounced_receives_.empty())
    incoming_.write(std::as_bytes(std::span(unannounced_receives_)));
  unannounced_receives_.clear();
  // The peer's state is read first, so that all it sent before it left is still delivered.
  for (std::size_t word = 0; outgoing_.read_value(word);) {
    has_peer_aborted_ |= word == abort_notice;
    if (!has_peer_aborted_) peer_receives_.push_back(word);
  }
  progress_sends();
  progress_receives();
  if (sends_.empty() && unmatched_sends_.empty() && receives_.empty()) return;
  if (has_peer_aborted_ || outgoing_.has_ended()) {
    is_stalled_ = !has_peer_aborted_;
    sends_.clear();
    unmatched_sends_.clear();
    peer_receives_.clear();
    receives_.clear();
    return;
  }
  waits.push_back({outgoing_.descriptor(), POLLIN, 0});
  if (!sends_.empty()) waits.back().events |= POLLOUT;
  if (!receives_.empty()) waits.push_back({incoming_.descriptor(), POLLIN, 0});
}

void PeerLink::progress_sends() {
  for (; !sends_.empty(); sends_.pop_front()) {
    auto& [remaining, has_begun] = sends_.front();
    if (!has_begun) {
      if (!outgoing_.write_value(remaining.size())) break;
      unmatched_sends_.push_back(remaining.size());
      has_begun = true;
    }
    remaining = remaining.subspan(outgoing_.write(remaining));
    if (!remaining.empty()) break;
  }
  while (!unmatched_sends_.empty() && !peer_receives_.empty()) {
    check_sizes_match(unmatched_sends_.front(), peer_receives_.front());
    unmatched_sends_.pop_front();
    peer_receives_.pop_front();
  }
}

void PeerLink::progress_receives() {
  for (; !receives_.empty(); receives_.pop_front()) {
    auto& [remaining, has_begun] = receives_.front();
    if (!has_begun) {
      std::size_t sent = 0;
      if (!incoming_.read_value(sent)) break;
      check_sizes_match(sent, remaining.size());
      has_begun = true;
    }
    remaining = remaining.subspan(incoming_.read(remaining));
    if (!remaining.empty()) break;
  }
}

void PeerLink::announce_abort() const {
  incoming_.write_value(abort_notice);
}

}  // namespace teson::test_device
