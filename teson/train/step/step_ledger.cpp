#include "teson/train/step/step_ledger.h"

#include <algorithm>

#include "teson/quorum/deal.h"

namespace teson::train {

void StepLedger::add_wave(int wave, std::span<const LaneSamples> lanes) {
  std::ranges::copy(lanes, computed_.begin() + wave * std::ssize(lanes));
}

void StepLedger::close(const quorum::EpochRecord& epoch, int rank, const LaneGradients& gradients) {
  const std::int64_t step = replica_.state().step + 1;
  const int shards = replica_.mesh().shards();
  const auto waves = quorum::lanes_by_member(epoch, step);
  line_ = {step, static_cast<std::uint64_t>(epoch.epoch), {}};
  planned_.assign(waves.size(), {});
  for (std::size_t member = 0; member < waves.size(); ++member) {
    for (const std::int32_t wave : waves[member]) {
      // Nothing was computed if others had the whole sum already.
      const bool own = member == static_cast<std::size_t>(rank) && gradients.holds(wave);
      for (int lane = wave * shards; lane < (wave + 1) * shards; ++lane) {
        const LaneSamples plan = replica_.lanes().planned(step - 1, lane);
        const LaneSamples samples = own ? computed_[static_cast<std::size_t>(lane)] : plan;
        planned_[member].sample_hash += plan.hash;
        ++planned_[member].lanes;
        line_.lanes.push_back(
            {lane, epoch.members[member].id.replica, samples.samples, samples.hash});
      }
    }
  }
  std::ranges::sort(line_.lanes, {}, [](const auto& entry) { return entry.lane; });
}

}  // namespace teson::train
