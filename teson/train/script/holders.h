#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "teson/quorum/member_state.h"
#include "teson/train/parallel/column.h"
#include "teson/train/script/script_replica.h"
#include "teson/train/trainer_options.h"

namespace teson::train {

/// The members of an epoch that hold the script's state, and their connections.
///
/// A script can be entered only at a boundary between its steps, but an epoch begins at any time.
/// So the holders work without the epoch's learners until these have caught up (see CatchUp). The
/// arguments outlive it.
class Holders {
 public:
  /// `connect_holders`: as TrainerOptions::connect, for a record without its learners.
  Holders(ScriptReplica& replica, Membership& membership, Connect connect_holders);

  /// Between epochs, waits for the next one.
  Result<void> wait_for_epoch();
  /// The latest order, without the learners that have not been admitted.
  quorum::StartOrder& order() { return order_; }
  quorum::EpochRecord& epoch() { return order_.record; }
  bool is_connected() const { return stage_ == Stage::connected; }
  bool has_learners() const { return whole_.has_value(); }
  /// While there are any: the latest order with them.
  const quorum::StartOrder& whole_order() const { return whole_.value(); }

  /// Connects to the other holders.
  Result<void> connect();
  /// At a boundary, makes the learners holders. `all` connects them with the others.
  Result<void> admit(std::unique_ptr<comm::Communicator> all);
  /// Follows each of these two: the holders agree on their leader.
  Result<void> meet();
  /// Returns the error unless a later epoch can overcome it.
  Result<void> leave(const Error& error);
  /// This rank is done with the epoch, but peers may not be: the connections stay.
  void finish_epoch() { stage_ = Stage::between_epochs; }

  const Column& column() const { return column_; }
  comm::Communicator& ranks() const { return *column_.communicator; }
  const Group& group() const { return replica_.group(); }
  const net::Cipher& cipher() const { return replica_.cipher(); }
  /// A collective: by holder, the value of its first rank.
  template <typename T>
  Result<std::vector<T>> gather(const T& own) const {
    return group().from_leaders(ranks(), own);
  }
  /// The leader stays the same for as long as it lives, so that it can keep a tracker's run open.
  int leader() const { return leader_; }
  bool leads() const { return leads_; }
  /// The step at which a holder has got its state, from a checkpoint or from another worker.
  std::int64_t joined_at(int rank) const { return joined_at_.at(static_cast<std::size_t>(rank)); }

 private:
  ScriptReplica& replica_;
  Membership& membership_;
  Connect connect_holders_;

  enum class Stage : std::uint8_t { between_epochs, ordered, connected };
  Stage stage_ = Stage::between_epochs;
  quorum::StartOrder order_;
  std::optional<quorum::StartOrder> whole_;  ///< with the learners, while there are any
  Column column_;
  int leader_ = 0;
  bool leads_ = false;
  std::int64_t own_joined_at_;
  std::vector<std::int64_t> joined_at_;
};

}  // namespace teson::train
