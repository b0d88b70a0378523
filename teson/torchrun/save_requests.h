#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/torchrun/nodes.h"

namespace teson::torchrun {

/// Makes the ranks of one attempt save at the same step. Each rank names its next step boundary and
/// waits there; all ranks then save at the latest boundary named. A framework offers such saves
/// through its adapter, and any other script by calling teson.should_save().
class SaveRequests {
 public:
  /// To be called with every report of a rank.
  void on_report(const Nodes& nodes, int world_size, RankReport kind, JsonFields& message);
  bool are_possible(int world_size) const {
    return !savers_.empty() && std::ssize(savers_) == world_size && !is_ignored_;
  }
  /// Whether only the script's own calls of teson.should_save() can answer a request.
  bool are_for_script() const { return !askers_.empty() && !has_framework_; }
  /// To be called after each step if `are_for_script`. Returns a warning, or an empty string.
  /// `is_writing`: a save is under way.
  std::string check_script(int world_size, std::size_t saves, bool is_writing);
  /// The time since the script's last complete save, or else since its first step.
  Duration unsaved_time() const { return now() - saved_at_; }
  /// Asks the ranks for a checkpoint. `saves` grows with each complete save; the call does nothing
  /// if `saves` has not changed since the last request.
  void request(const Nodes& nodes, std::size_t saves);
  /// Asks the ranks for a snapshot. `snapshot`: the field "snapshot" of the order `save_at`, as
  /// JSON text. Requires `is_idle`.
  void request_snapshot(const Nodes& nodes, std::string snapshot);
  bool is_idle() const { return !is_holding_; }

 private:
  /// Ends the hold, with the saves that are wanted at this boundary.
  void release(const Nodes& nodes, std::int64_t boundary);

  std::set<int> savers_;
  std::vector<std::int64_t> boundaries_;
  std::optional<std::size_t> saves_before_;
  bool is_holding_ = false;
  bool wants_checkpoint_ = false;
  std::string snapshot_;
  bool has_framework_ = false;

  std::set<int> askers_;  ///< the ranks that have called teson.should_save()
  std::optional<std::size_t> saves_seen_;
  Instant saved_at_{};
  Instant ordered_at_{};
  int steps_waited_ = 0;     ///< the steps since the latest `can_save` or `save_at`
  bool is_ignored_ = false;  ///< The script has not saved since the latest order.
};

}  // namespace teson::torchrun
