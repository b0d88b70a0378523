#include "tests/simulation/slowness.h"

#include <chrono>

#include "teson/base/random.h"
#include "teson/base/thread.h"
#include "teson/controller/control/group_restarts.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"
#include "teson/quorum/rules.h"
#include "teson/sim/draw.h"

namespace teson::simulation {

void Slowness::draw_step(std::uint64_t seed) {
  if (seed % 11 != 8) return;  // no pinned seed has this remainder
  CounterRandom random({seed, 11});
  // The trial at start-up is a pass of step 0.
  step = {.steps = 1 + random.below(8),
          .lanes = random.below(4) == 0 ? 2U : 1U,
          .pass = sim::draw(random, std::chrono::seconds(100))};
}

void Slowness::delay(std::uint64_t steps, std::uint64_t lane) const {
  if (step && steps == step->steps && lane < step->lanes) sleep_for(step->pass);
}

bool Slowness::may_end_run(std::size_t hangs) const {
  return hangs + (step ? 1 : 0) >= controller::GroupRestarts::hangs_max;
}

// Each is twice as long as the one before.
Duration Slowness::long_waits(std::size_t hangs, bool spins) const {
  constexpr int blocking_calls_max = 20;
  const Duration blocking = fabric ? blocking_calls_max * fabric->call_max() : Duration();
  // The lighthouse waits 120 usual steps for a busy worker. If that worker spins in the second
  // step, the usual step is the first, which includes the blocking connections.
  const Duration spin = spins ? 120 * blocking : Duration();
  return ((1 << hangs) - (step ? 0 : 1)) * quorum::Bounds().long_wait() + blocking + spin;
}

std::optional<std::string> Slowness::check(const job::Config& config) const {
  if (!step) return std::nullopt;
  const auto summary = job::read_summary(job::RunPaths{config.run.dir}.summary());
  if (!summary) return summary.error().message;
  if (summary->steps_lost > 0) return "a step that was only slow has cost others";
  return std::nullopt;
}

}  // namespace teson::simulation
