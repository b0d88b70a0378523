#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>

#include "teson/base/clock.h"
#include "teson/job/config.h"
#include "tests/simulation/blocking_fabric.h"

namespace teson::simulation {

/// What is slow in a simulated run, but does not hang.
struct Slowness {
  /// A step that is far slower than any before it, whoever computes it.
  struct Step {
    std::uint64_t steps = 0;  ///< before it
    std::uint64_t lanes = 0;  ///< how many of the first ones are slow
    Duration pass{};
  };

  /// Some seeds have one.
  void draw_step(std::uint64_t seed);
  /// Takes the extra time of the slow step, if this pass belongs to it.
  void delay(std::uint64_t steps, std::uint64_t lane) const;
  /// Whether so many real hangs, and the slow step, can be all the tries that a step gets.
  bool may_end_run(std::size_t hangs) const;
  /// The time that the lighthouse may spend on them, on the slow step and on connections, and on a
  /// worker that `spins`.
  Duration long_waits(std::size_t hangs, bool spins) const;
  /// What is wrong with a finished run to which nothing else has happened.
  std::optional<std::string> check(const job::Config& config) const;

  std::set<int> workers;  ///< whose passes all take longer
  std::optional<Step> step;
  std::optional<BlockingFabric> fabric;
};

}  // namespace teson::simulation
