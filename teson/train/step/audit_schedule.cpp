#include "teson/train/step/audit_schedule.h"

#include <algorithm>
#include <cmath>
#include <iterator>

#include "teson/base/ceil_div.h"
#include "teson/base/random.h"

namespace teson::train {

std::int64_t audit_interval(double cost, const quorum::EpochRecord& epoch) {
  // A missing replica makes steps longer only for a while, and in elastic mode not at all.
  const auto replicas = std::max<std::int64_t>(epoch.replicas_expected, std::ssize(epoch.members));
  const std::int64_t waves = ceil_div(epoch.lanes_total, replicas);
  constexpr double longer_than_any_run = 1e15;
  return static_cast<std::int64_t>(
      std::min(std::ceil(1 / (cost * static_cast<double>(waves))), longer_than_any_run));
}

int audited_wave(std::uint64_t seed, std::int64_t step, int waves) {
  CounterRandom random({seed, static_cast<std::uint64_t>(step)});
  return static_cast<int>(random.below(static_cast<std::uint64_t>(waves)));
}

}  // namespace teson::train
