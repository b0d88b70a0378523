#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/comm/communicator.h"
#include "teson/net/cipher.h"
#include "teson/train/script/script.h"
#include "teson/train/state/training_state.h"

namespace teson::train {

/// What a script's leader sends to those who catch up: a head, a text and data.
struct FeedRecord {
  enum class Kind : std::uint64_t {
    snapshot,   ///< `data` is what Script::save has written
    round,      ///< `text` has its claims and values, and `data` a step's gradient
    boundary,   ///< the leader has reached one; after a witness, `text` has its fingerprint
    admission,  ///< the holders wait for the follower at this boundary
  };
  struct Head {
    Kind kind = Kind::round;
    std::int64_t number = 0;   ///< among the records of this leader
    StateCounters counters{};  ///< after it
    std::uint64_t rounds = 0;  ///< of a snapshot: RoundLog::passed
    std::uint64_t text_bytes = 0, data_bytes = 0, digest = 0;
    net::Cipher::Nonce nonce{};
  } head;
  std::string text{};
  std::shared_ptr<float[]> memory{};

  /// Makes room for the data, whose contents are undefined.
  std::span<std::byte> allocate(std::size_t bytes);
  std::span<std::byte> data() const;
  /// Encrypts or decrypts all but a gradient, under the head's nonce.
  void apply(const net::Cipher& cipher);
};

/// What a follower tells its leader at each boundary, and once more when it is admitted.
struct FeedReceipt {
  std::int64_t next = 0;  ///< it needs no earlier record
  std::int64_t step = -1;
  std::int64_t is_last = 0;
};

/// A follower's half of a Feed.
Result<FeedRecord> receive_record(comm::Communicator& link, int leader,
                                  const OnProgress& on_progress);
Result<void> send_receipt(comm::Communicator& link, int leader, const FeedReceipt& receipt);

/// The leader's snapshots and its log of the rounds since. They travel in the background, and stay
/// until all followers have them, so that these can go on in a later epoch.
class Feed {
 public:
  /// The log is full when it outgrows the snapshot and this, or has so many steps.
  static constexpr std::size_t log_bytes_min = std::size_t{256} << 20;
  static constexpr std::int64_t log_steps_max = 64;

  bool is_open() const { return is_open_; }
  /// The number of the oldest record that it has, or else of the next one.
  std::int64_t first() const { return first_; }

  struct Follower {
    int rank = 0;
    std::optional<std::int64_t> next;  ///< none: it waits for the next snapshot
  };
  /// Sends what the followers lack. Destroy `link` before this, and call `disconnect` then.
  void connect(comm::Communicator& link, const std::vector<Follower>& followers);
  void disconnect();
  /// Forgets all records: nobody follows any more.
  void close();
  /// If the log is twice as full as it should be, this waits for the link.
  void add(FeedRecord record, const OnProgress& on_progress);

  struct Lag {
    bool is_level = true;  ///< all followers lack at most that step
    bool is_full = false;
    double bandwidth = 0;  ///< so far, in bytes a second
    double seconds = 0;    ///< that the rest will take
  };
  /// The leader is at a boundary after `step`.
  Lag lag(std::int64_t step);
  /// Admits the followers, and waits until they have come to this boundary. `link` is then free.
  Result<void> admit(const OnProgress& on_progress);

 private:
  struct Piece {
    comm::Work sent;
    std::size_t bytes;
  };
  struct Entry {
    FeedRecord record;
    std::deque<Piece> pieces{};  ///< on their way
  };
  struct Reader {
    int rank;
    bool needs_snapshot;
    FeedReceipt latest, arriving{};
    std::optional<comm::Work> receive{};
  };

  void send(Entry& entry, Reader& reader);
  void receive_receipt(Reader& reader);
  void look();
  void wait_for(Entry& entry, const OnProgress& on_progress);
  void drop_first(const OnProgress& on_progress);
  double fullness() const;

  bool is_open_ = false;
  std::int64_t first_ = 0;
  std::list<Entry> entries_;
  std::size_t snapshot_bytes_ = 0;

  comm::Communicator* link_ = nullptr;
  std::list<Reader> readers_;
  Instant connected_{};
  std::size_t sent_bytes_ = 0;  ///< since then
};

}  // namespace teson::train
