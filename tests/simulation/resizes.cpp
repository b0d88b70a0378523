// How a simulated run is scaled and drained. The choices come from a random stream of their own.
#include <algorithm>
#include <chrono>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/thread.h"
#include "teson/sim/draw.h"
#include "tests/simulation/job_scenario.h"

namespace teson::simulation {
namespace {

constexpr std::uint64_t resizes_max = 4;
constexpr Duration resize_interval = std::chrono::milliseconds(400);

}  // namespace

void JobScenario::resize_at_random() {
  using enum controller::SizeRequest::What;
  const Instant limit = now() + std::chrono::minutes(1);
  for (std::uint64_t left = 1 + size_random_.below(resizes_max); left > 0 && !end_;) {
    sleep_for(sim::draw(size_random_, resize_interval));
    if (now() > limit) return;
    const auto living = cluster_->living();
    if (!resize_run_ || std::ranges::find(living, controller_) == living.end()) continue;
    --left;
    ++resizes_;
    controller::SizeRequest request{.what = scale};
    // One more than there are waves is refused.
    const int waves = config_.batch.lanes / config_.cluster.shards;
    request.replicas = 1 + static_cast<int>(size_random_.below(std::min(waves, 4) + 1));
    if (hosts_ > 0 && size_random_.below(2) == 0) {
      request.what = size_random_.below(4) == 0 ? undrain : drain;
      request.host = fmt::format("host{}", 1 + size_random_.below(agents_.size() - 1));
    }
    resize_run_(request);
  }
}

// Whoever drains the hosts that work gives them back in the end. A drain can also leave too few
// for a replica that spans all hosts, since the job counts a lost one until it misses it.
void JobScenario::undrain_if_needed() {
  const auto living = cluster_->living();
  const bool are_too_few = config_.cluster.replicas < hosts_ && std::ssize(drained_) > spares_;
  if ((broken_hosts_.empty() && !are_too_few) || !resize_run_ ||
      std::ranges::find(living, controller_) == living.end())
    return;
  for (const std::string& host : std::exchange(drained_, {}))
    resize_run_({.what = controller::SizeRequest::What::undrain, .host = host});
}

// By themselves, scaling and draining are no failures, and lose no work.
void JobScenario::check_resizes() {
  expected_.failures.reset();
  // All replicas may be on one host now. If that is cut off and then lost, so are their reports.
  if (reports_are_late_until_ != Instant()) expected_.records = false;
  if (strikes_ > 0 || slow_.step || !broken_hosts_.empty()) return;
  expected_.failures.emplace();
  if (script_ && script_->items_repeated() != 0)
    fault(fmt::format("{} items were computed again", script_->items_repeated()));
  if (script_) return;
  if (config_.cluster.audit_cost > 0) return;  // audits add passes
  // Passes of the first step cannot be told from trials.
  const std::int64_t planned = (config_.train.steps - 1) * config_.batch.lanes;
  if (config_.train.mode == job::Mode::exact && passes_ - trials_ != planned)
    fault(fmt::format("{} lanes were computed instead of {}", passes_ - trials_, planned));
}

}  // namespace teson::simulation
