#include "teson/train/step/lane_runner.h"

#include <algorithm>
#include <cmath>

#include <fmt/format.h>

#include "teson/base/hash.h"
#include "teson/profile/scope.h"
#include "teson/train/state/parameter_use.h"

namespace teson::train {

// Of the loss, then of each parameter's gradient.
Result<std::vector<std::uint64_t>> LaneRunner::digests_of(const data::Batch& batch) const {
  std::vector<std::uint64_t> digests(1 + state_.layout().entries.size());
  const auto loss = state_.store().trial(batch, std::span(digests).subspan(1));
  if (!loss) {
    // The loss of another rank says nothing about the model.
    const bool lost =
        loss.error().kind == ErrorKind::disconnected || loss.error().kind == ErrorKind::aborted;
    return fail(lost ? ErrorKind::disconnected : ErrorKind::invalid,
                "the first pass: " + loss.error().message);
  }
  if (!std::isfinite(*loss)) {
    return fail(ErrorKind::invalid,
                fmt::format("the loss of a first pass is {}, expected a finite number", *loss));
  }
  digests.at(0) = hash64(std::as_bytes(std::span(&*loss, 1)));
  return digests;
}

Result<LaneRunner::Trial> LaneRunner::trial(Duration known) const {
  TESON_TRY(const auto batch, samples_.trial());
  TESON_TRY(const auto first, digests_of(batch));
  const std::uint64_t digest = hash64(std::as_bytes(std::span(first)));
  if (known > Duration()) return Trial{digest, known};
  const Instant began = now();
  TESON_TRY(const auto second, digests_of(batch));
  if (first == second) return Trial{digest, now() - began};
  const auto index =
      static_cast<std::size_t>(std::ranges::mismatch(first, second).in1 - first.begin());
  return fail(
      ErrorKind::invalid,
      fmt::format("two passes with the same weights and tokens differ in {}: the model is "
                  "nondeterministic, so a step could not be repeated after a failure",
                  index == 0 ? "their loss"
                             : "the gradient of " + state_.layout().entries[index - 1].name));
}

Result<LaneRunner::Wave> LaneRunner::compute(int wave, float* shard,
                                             const std::function<void()>& on_progress,
                                             GradientListener* listener) const {
  struct Lane {
    float loss = 0;
    float targets = 0;
    LaneSamples samples;
  };
  const Group& group = state_.group();
  const std::int64_t step = state_.training().step;
  const int lane = wave * group.size() + group.rank();
  Lane own;
  ParameterUse use(state_.training().missed_updates.size());
  std::vector<data::SampleId> ids;
  for (int microbatch = 0; microbatch < batch_.microbatches; ++microbatch) {
    TESON_TRY(const auto batch, profile::in_phase("data loading", [&] {
                return samples_.read(step, lane, microbatch);
              }));
    const profile::Scope scope(profile::Label{.name = "forward and backward"});
    const bool last = microbatch + 1 == batch_.microbatches;
    const auto loss = state_.store().add_gradient({.batch = batch,
                                                   .first = microbatch == 0,
                                                   .last = last,
                                                   .listener = last ? listener : nullptr},
                                                  shard);
    if (!loss) return fail(loss.error().in(fmt::format("lane {} of step {}", lane, step + 1)));
    own.loss += *loss;
    own.targets += static_cast<float>(engine_.targets(batch));
    use.add(engine_.used());
    ids.insert(ids.end(), batch.samples.begin(), batch.samples.end());
    on_progress();
  }
  own.samples = {static_cast<std::int64_t>(ids.size()), data::sample_hash(ids)};
  TESON_TRY(auto lanes, group.all_gather(own));
  // Losses and targets follow the lane tree too; a group has 2^n ranks.
  for (std::size_t width = 1; width < lanes.size(); width *= 2) {
    for (std::size_t left = 0; left < lanes.size(); left += 2 * width) {
      lanes[left].loss += lanes[left + width].loss;
      lanes[left].targets += lanes[left + width].targets;
    }
  }
  Wave result{.totals = {.loss = lanes.front().loss, .targets = lanes.front().targets}};
  TESON_TRY(result.totals.uses, use.sum(group));
  for (const Lane& each : lanes)
    result.lanes.push_back(each.samples);
  return result;
}

LaneSamples LaneRunner::planned(std::int64_t step, int lane) const {
  const auto ids = samples_.of_lane(step, lane);
  return {static_cast<std::int64_t>(ids.size()), data::sample_hash(ids)};
}

}  // namespace teson::train
