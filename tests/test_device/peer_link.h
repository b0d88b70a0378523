#pragma once

#include <cstddef>
#include <deque>
#include <span>
#include <utility>
#include <vector>

#include <poll.h>

#include "tests/test_device/local_socket.h"

namespace teson::test_device {

/// The transfers between this rank and one peer, matched in order.
///
/// Each direction has a socket that carries messages, each a size and a payload. Its reverse
/// direction carries the sizes of posted receives and the notice of an abort, which therefore never
/// queue behind data. A send completes only after the peer has posted the matching receive.
class PeerLink {
 public:
  PeerLink(LocalSocket outgoing, LocalSocket incoming)
      : outgoing_(std::move(outgoing)), incoming_(std::move(incoming)) {}

  void send(std::span<std::byte> bytes) { sends_.push_back({bytes}); }
  void receive(std::span<std::byte> bytes);

  /// Moves what it can without blocking, and appends to `waits` unless it is finished. Transfers
  /// with an aborted or dead peer are dropped. Throws if the sizes of a pair differ.
  void progress(std::vector<pollfd>& waits);

  /// Whether a transfer was dropped because the peer died without aborting.
  bool is_stalled() const { return is_stalled_; }
  void announce_abort() const;

 private:
  struct Message {
    std::span<std::byte> remaining;
    bool has_begun = false;
  };

  void progress_sends();
  void progress_receives();

  LocalSocket outgoing_, incoming_;
  std::deque<Message> sends_, receives_;
  std::vector<std::size_t> unannounced_receives_;
  std::deque<std::size_t> unmatched_sends_, peer_receives_;
  bool has_peer_aborted_ = false;
  bool is_stalled_ = false;
};

}  // namespace teson::test_device
