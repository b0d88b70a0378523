#include "teson/train/step/lane_runner.h"

#include <algorithm>
#include <cmath>
#include <deque>

#include <fmt/format.h>

#include "teson/base/append.h"
#include "teson/base/hash.h"
#include "teson/profile/scope.h"
#include "teson/train/participant.h"
#include "teson/train/state/routing.h"
#include "teson/train/step/nondeterminism.h"

namespace teson::train {
namespace {

// A collective: the sum of all ranks' lists along the lane tree. A group has 2^n ranks.
Result<std::vector<float>> sum_over(const Group& group, const std::vector<float>& own) {
  if (own.empty()) return own;
  TESON_TRY(std::vector<float> all, group.concatenate(own));
  for (std::size_t width = own.size(); width < all.size(); width *= 2) {
    for (std::size_t left = 0; left < all.size(); left += 2 * width) {
      for (std::size_t i = left; i < left + own.size(); ++i)
        all[i] += all[i + width];
    }
  }
  all.resize(own.size());
  return all;
}

}  // namespace

// Of the loss, then of each parameter's gradient.
Result<std::vector<std::uint64_t>> LaneRunner::digests_of(const data::Batch& batch) const {
  std::vector<std::uint64_t> digests(1 + state_.layout().entries.size());
  auto loss = state_.store().trial(batch, std::span(digests).subspan(1));
  // A rank that has aborted may have sent garbage, which says nothing about the model.
  if (loss && state_.mesh().is_model_parallel())
    loss = state_.mesh().all().agree({}).map([&] { return *loss; });
  if (!loss) {
    // The loss of another rank says nothing about the model.
    return fail(is_interruption(loss.error().kind) ? ErrorKind::disconnected : ErrorKind::invalid,
                "the first pass: " + loss.error().message);
  }
  if (!std::isfinite(*loss)) {
    return fail(ErrorKind::invalid, "the loss of a first pass is {}, expected a finite number",
                *loss);
  }
  digests.at(0) = hash64(std::as_bytes(std::span(&*loss, 1)));
  return digests;
}

// The ranks of a lane compute different things, and are compared with other lanes' together.
Result<std::uint64_t> LaneRunner::digest_of_lane(std::uint64_t own) const {
  const ReplicaMesh& mesh = state_.mesh();
  for (const Group* group : {&mesh.tensor(), &mesh.context(), &mesh.pipeline()}) {
    if (group->size() == 1) continue;
    TESON_TRY(const auto all, group->all_gather(own));
    const bool is_known = std::ranges::count(all, unknown_digest) == 0;
    own = is_known ? hash64(std::as_bytes(std::span(all))) : unknown_digest;
  }
  return own;
}

Result<LaneRunner::Trial> LaneRunner::trial(Duration known) const {
  TESON_TRY(const auto batch, samples_.trial());
  TESON_TRY(const auto first, digests_of(batch));
  const bool may_differ = !nondeterministic_operator().empty();
  const std::uint64_t own = may_differ ? unknown_digest : hash64(std::as_bytes(std::span(first)));
  TESON_TRY(const std::uint64_t digest, digest_of_lane(own));
  if (known > Duration()) return Trial{digest, known};
  const Instant began = now();
  TESON_TRY(const auto second, digests_of(batch));
  if (first == second || digest == unknown_digest) return Trial{digest, now() - began};
  const auto index =
      static_cast<std::size_t>(std::ranges::mismatch(first, second).in1 - first.begin());
  return fail(
      ErrorKind::invalid,
      "two passes with the same weights and tokens differ in {}: the model is "
      "nondeterministic, so a step could not be repeated after a failure",
      index == 0 ? "their loss" : "the gradient of " + state_.layout().entries[index - 1].name);
}

// 1F1B (Narayanan et al., 2021): a stage's forward passes are as many microbatches ahead of its
// backward passes as there are stages after it. Gradients are added in the order of microbatches.
Result<void> LaneRunner::run(std::int64_t step, int wave, float* shard, const Done& done,
                             GradientListener* listener) const {
  const ReplicaMesh& mesh = state_.mesh();
  const int lane = wave * mesh.shards() + mesh.shard();
  const auto in_lane = [&](const Error& error) {
    return error.in(fmt::format("lane {} of step {}", lane, step + 1));
  };
  std::deque<data::Batch> in_flight;
  for (int microbatch = 0, next = 0; microbatch < batch_.microbatches; ++microbatch) {
    for (; next < batch_.microbatches && next <= microbatch + mesh.later_stages(); ++next) {
      TESON_TRY(in_flight.emplace_back(),
                profile::in_phase("data loading", [&] { return samples_.read(step, lane, next); }));
      if (mesh.later_stages() == 0) continue;
      const profile::Scope scope(profile::Label{.name = "forward and backward"});
      TESON_TRY_VOID(state_.store().forward(in_flight.back()).map_error(in_lane));
    }
    const profile::Scope scope(profile::Label{.name = "forward and backward"});
    const bool last = microbatch + 1 == batch_.microbatches;
    const Microbatch pass{.batch = in_flight.front(),
                          .first = microbatch == 0,
                          .last = last,
                          .listener = last ? listener : nullptr};
    TESON_TRY(const auto result, state_.store().add_gradient(pass, shard).map_error(in_lane));
    done(in_flight.front(), result);
    in_flight.pop_front();
  }
  return {};
}

Result<LaneRunner::Wave> LaneRunner::compute(int wave, float* shard,
                                             const std::function<void()>& on_progress,
                                             GradientListener* listener) const {
  struct Lane {
    float loss = 0;
    float targets = 0;
    std::int64_t function_samples = 0;
    LaneSamples samples;
  };
  const ReplicaMesh& mesh = state_.mesh();
  Lane own;
  std::vector<float> uses(state_.training().missed_updates.size());
  std::vector<float> routing(routing_elements(state_.experts()));
  std::vector<data::SampleId> ids;
  const auto count = [&](const data::Batch& batch, const PassResult& result) {
    own.loss += result.loss;
    own.targets += static_cast<float>(result.targets);
    own.function_samples += result.samples;
    for (std::size_t i = 0; i < uses.size(); ++i)
      uses[i] += static_cast<float>(result.used[i]);
    for (std::size_t i = 0; i < routing.size(); ++i)
      routing[i] += result.routing[i];
    append(ids, batch.samples);
    on_progress();
  };
  TESON_TRY_VOID(run(state_.training().step, wave, shard, count, listener));
  own.samples = {static_cast<std::int64_t>(ids.size()), data::sample_hash(ids)};
  TESON_TRY(const auto by_rank, mesh.all().all_gather(own));
  std::vector<Lane> lanes(static_cast<std::size_t>(mesh.shards()));
  for (std::size_t i = 0; i < lanes.size(); ++i) {
    const int rank = mesh.first_rank(mesh.pipeline().size() - 1, static_cast<int>(i));
    lanes[i] = by_rank[static_cast<std::size_t>(rank)];
  }
  // Losses and targets follow the lane tree too; a group has 2^n ranks.
  for (std::size_t width = 1; width < lanes.size(); width *= 2) {
    for (std::size_t left = 0; left < lanes.size(); left += 2 * width) {
      lanes[left].loss += lanes[left + width].loss;
      lanes[left].targets += lanes[left + width].targets;
    }
  }
  Wave result{.totals = {.loss = lanes.front().loss, .targets = lanes.front().targets}};
  TESON_TRY(result.totals.uses, sum_over(mesh.sharding(), uses));
  TESON_TRY(result.totals.routing, sum_over(mesh.sharding(), routing));
  for (const Lane& each : lanes) {
    result.lanes.push_back(each.samples);
    result.totals.samples += static_cast<float>(each.function_samples);
  }
  return result;
}

LaneSamples LaneRunner::planned(std::int64_t step, int lane) const {
  const auto ids = samples_.of_lane(step, lane);
  return {static_cast<std::int64_t>(ids.size()), data::sample_hash(ids)};
}

}  // namespace teson::train
