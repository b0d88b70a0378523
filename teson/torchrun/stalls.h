#pragma once

#include <chrono>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>

#include "teson/base/clock.h"
#include "teson/base/json.h"

namespace teson::torchrun {

/// A rank's answer to a poll: how many collectives it has issued, and whether it is stuck.
struct Collectives {
  /// Where the rank has stayed since the last poll, without computing or waiting for data.
  enum class Stuck : std::uint8_t {
    no,
    in_step,  ///< after a forward pass for training, which need not lead to an update
    in_pass,  ///< as `in_step`, and in a pass or the update, or awaiting their collectives
  };

  std::uint64_t total = 0;
  /// The number of collectives that the rank has issued in each process group, if that number stood
  /// still for a moment.
  std::map<std::string, std::uint64_t> issued;
  Stuck stuck = Stuck::no;

  static Collectives read(JsonFields& fields);
};

/// Finds the ranks that hold up an attempt: ranks that are silent, or that lag in some process
/// group and lead in none. These ranks are only suspects, since a rank that evaluates alone looks
/// no different. Time is counted in ticks, so a controller that was suspended sees no hang.
class Stalls {
 public:
  static constexpr Duration tick_interval = std::chrono::milliseconds(500);  ///< on average
  static constexpr Duration lasting_min = std::chrono::seconds(10);

  void on_answer(int rank, Collectives answer) { answers_[rank] = std::move(answer); }
  /// The rank does not answer this poll, and its node finds it idle.
  void on_blocked(int rank) { blocked_.insert(rank); }
  void on_exit(int rank);
  /// Whether no process of any node computes, or waits for storage. Known before the first step.
  void set_resting(bool is_resting) { is_resting_ = is_resting; }
  /// Returns whether the next poll is due. Polls are rarer while all is well, and in large jobs.
  bool tick();
  /// Ends a poll, and returns a warning about a new hang or straggler, if any. `steps`: the number
  /// of steps made in this attempt.
  std::optional<std::string> judge(std::int64_t steps);

  /// The time without a step or a collective.
  Duration stalled() const { return idle_ticks_ * tick_interval; }
  /// The part of `stalled` for which all nodes have been resting before the first step.
  Duration rested() const { return rest_ticks_ * tick_interval; }
  /// The part of `stalled` in which all ranks were stuck within a step, and the longest such period
  /// that has ended.
  Duration stuck() const { return stuck_ticks_ * tick_interval; }
  Duration longest_stuck() const { return longest_stuck_; }
  /// The ranks suspected of causing the current stall; empty while the job makes progress.
  const std::set<int>& suspects() const { return suspects_; }
  /// The suspects if the stall has lasted long enough to explain a failure, and otherwise no ranks.
  std::set<int> lasting_suspects() const;

 private:
  struct Rank {
    std::uint64_t total = 0;
    int silent_polls = 0;
    int late_polls = 0;  ///< in the window
    std::set<std::int64_t> late_steps;
    bool is_named = false;
  };
  std::optional<std::string> find_straggler(const std::set<int>& late);

  std::map<int, Collectives> answers_;
  std::set<int> blocked_;
  std::map<int, Rank> ranks_;
  std::int64_t steps_ = 0;
  int ticks_ = 0;  ///< since the last poll
  bool is_well_ = false;
  int idle_ticks_ = 0;
  bool is_resting_ = false;
  int rest_ticks_ = 0;
  int stuck_ticks_ = 0;
  Duration longest_stuck_{};
  std::set<int> suspects_;
  bool has_reported_ = false;
  /// For each set of suspects, the length of its last reported stall that ended.
  std::map<std::set<int>, int> harmless_ticks_;
  int window_polls_ = 0;
  std::set<std::int64_t> window_steps_;
};

}  // namespace teson::torchrun
