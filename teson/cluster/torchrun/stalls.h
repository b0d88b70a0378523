#pragma once

#include <chrono>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>

#include "teson/base/clock.h"

namespace teson::cluster::torchrun {

/// A rank's answer to a poll.
struct Collectives {
  std::uint64_t total = 0;
  /// How many it has issued in each process group, if that number stood still for a moment.
  std::map<std::string, std::uint64_t> issued;
};

/// Finds the ranks that hold up an attempt: those that are silent, or that lag in some process
/// group and lead in none. They are only suspects, since a rank that evaluates alone looks the
/// same. It counts time in polls, so a controller that was suspended sees no hang.
class Stalls {
 public:
  static constexpr Duration poll_interval = std::chrono::milliseconds(500);  ///< on average

  void on_answer(int rank, Collectives answer) { answers_[rank] = std::move(answer); }
  void on_exit(int rank);
  /// Ends a poll, and returns a finding if there is a new one. `steps`: made in this attempt.
  std::optional<std::string> judge(std::int64_t steps);

  /// The time without a step or a collective.
  Duration stalled() const { return idle_polls_ * poll_interval; }
  /// Of the present stall; empty while the job moves.
  const std::set<int>& suspects() const { return suspects_; }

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
  std::map<int, Rank> ranks_;
  std::int64_t steps_ = 0;
  int idle_polls_ = 0;
  std::set<int> suspects_;
  bool has_reported_ = false;
  std::map<std::set<int>, int> harmless_polls_;  ///< of the longest stall that ended, by suspects
  int window_polls_ = 0;
  std::set<std::int64_t> window_steps_;
};

/// How long a restart may stall before its first step, where it loads and compiles.
class StartLimit {
 public:
  void on_first_step(Duration since_start);
  /// In case it was only slow, the next one gets much longer.
  void on_hang() { limit_ = 4 * limit(); }
  Duration limit() const { return limit_.value_or(std::chrono::minutes(30)); }

 private:
  std::optional<Duration> limit_;
};

}  // namespace teson::cluster::torchrun
