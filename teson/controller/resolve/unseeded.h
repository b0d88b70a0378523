#pragma once

#include <cstdint>
#include <limits>
#include <optional>

#include "teson/base/random.h"
#include "teson/job/config.h"

namespace teson::controller {

/// The train.seed of a launched script whose user has given none.
inline constexpr std::uint64_t unseeded = std::numeric_limits<std::int64_t>::max();

/// Gives such a script the seed of the run that it resumes, or else a new one, as plain Python
/// would. The run's config.toml then records that seed.
inline void choose_seed(job::Config& config, const std::optional<job::Config>& before) {
  constexpr int unused_bits = 33;  // NumPy takes 32 bits, and scripts add to their seed.
  if (config.script.command.empty() || config.train.seed != unseeded) return;
  config.train.seed = before ? before->train.seed : entropy64() >> unused_bits;
}

}  // namespace teson::controller
