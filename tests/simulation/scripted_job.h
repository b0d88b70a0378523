#pragma once

#include <array>
#include <chrono>
#include <cstdint>
#include <functional>
#include <optional>
#include <set>
#include <string>

#include "teson/base/clock.h"
#include "teson/base/random.h"
#include "teson/job/config.h"
#include "tests/simulation/small_front.h"
#include "tests/simulation/small_script.h"

namespace teson::simulation {

/// What the workers run: the trainer, a script, or a script that serves a replicated actor's calls.
enum class Workload : std::uint8_t { trainer, script, replicated_actor };

/// What makes a simulated run one of `teson launch`: its script, and what its workers have done.
class ScriptedJob {
 public:
  /// Nobody is taken for a hang unless another worker waits for it, so a hang ends by itself.
  static constexpr Duration hang = std::chrono::seconds(200);

  /// Makes `config` that of a script with as many steps. Unless the run `is_brief`, the script may
  /// pause, and its first sessions may have a limit of steps. `random` outlives this.
  ScriptedJob(CounterRandom& random, job::Config& config, int hosts, Workload workload,
              bool is_brief);

  /// In some seeds, replacements lack state. In others, one worker spins for ever while nothing
  /// else goes wrong, or the script has a bug that raises an exception.
  void draw_flaw(std::uint64_t seed, job::Config& config);
  bool spins() const { return items_until_spin_.has_value(); }
  bool loses_state() const { return lost_ != LostState::none; }

  bool has_had_bug() const { return bug_.has_value(); }
  /// If the bug has ended a session, checks that the last boundary before it is saved, fixes the
  /// bug, and returns true.
  bool fix_bug(const job::Config& config, const std::string& reason);

  /// Comes first in a worker. Some are so late that the others begin without them.
  void delay_start() const;
  Duration first_step_delay() const;
  struct Worker {
    int process = 0;
    std::function<void(std::size_t item)> work;  ///< takes the time of an item
    std::function<bool(std::uint64_t steps)> miscomputes;
    std::function<void()> on_moment;
    Duration& cpu_time;
    const BlockingFabric* fabric = nullptr;
  };
  [[noreturn]] void run(worker::ScriptRank& rank, const Worker& worker);

  struct Visits {
    int count = 0;
    int process = 0;  ///< of the last one
  };
  /// Those of a ScriptHost::Moment, chosen at random.
  const Visits& draw_moment() const { return visits_.at(random_.below(visits_.size())); }
  /// How many workers have got a saved state.
  int entries() const {
    return visits_.at(static_cast<std::size_t>(ScriptHost::Moment::entry)).count;
  }

  const ScriptCalls& calls() const { return calls_; }
  const std::optional<SmallFront>& front() const { return front_; }
  std::int64_t steps() const { return steps_; }
  /// The processes that have computed the script's first call.
  const std::set<std::uint64_t>& first_leaders() const { return first_leaders_; }
  /// How many more items of steps were computed than the script has, without those of audits.
  std::int64_t items_repeated() const;
  /// Whether a worker that was behind may have waited out the pause for one other alone, which
  /// nobody can tell from a hang.
  bool pause_seems_a_hang() const { return has_latecomer_ && paused_throughout_ < 2; }

 private:
  struct Bug {
    std::size_t call = 0;
    bool is_in_item = false;
    bool is_fixed = false;
  };

  void pause();

  CounterRandom& random_;
  std::int64_t steps_;
  ScriptCalls calls_;
  std::optional<SmallFront> front_;
  bool has_late_workers_ = false;
  LostState lost_ = LostState::none;
  std::optional<std::int64_t> items_until_spin_;
  std::optional<Bug> bug_;
  std::optional<Instant> pause_end_;
  bool has_latecomer_ = false;  ///< to the pause
  int paused_throughout_ = 0;
  std::set<std::uint64_t> first_leaders_;
  std::set<std::size_t> finished_blocks_;
  std::int64_t step_items_ = 0;
  std::array<Visits, ScriptHost::moments> visits_{};
};

}  // namespace teson::simulation
