#include "tests/simulation/small_engine.h"

#include <array>
#include <chrono>
#include <cmath>
#include <span>
#include <utility>

#include "teson/base/hash.h"
#include "teson/base/random.h"
#include "teson/base/thread.h"
#include "teson/data/batch.h"

namespace teson::simulation {
namespace {

/// What a sample adds to the gradient of the weight at `place`.
std::int64_t slope(std::uint64_t sample, std::int64_t place, float weight) {
  const std::uint64_t of_sample = mix({sample, static_cast<std::uint64_t>(place)}) % 16;
  const auto of_weight = static_cast<std::int64_t>(std::floor(weight * 64)) & 7;
  return static_cast<std::int64_t>(of_sample) + of_weight;
}

}  // namespace

SmallEngine::SmallEngine(Work work, Miscomputes miscomputes)
    : work_(std::move(work)), miscomputes_(std::move(miscomputes)) {
  // Three blocks, so that ranks of a group have shards of their own. By name in another order.
  layout_.add("c", {4, 5}, false);
  layout_.add("a", {7}, false);
  layout_.add("b", {12}, false);
  weights_.resize(static_cast<std::size_t>(layout_.elements));
  for (const train::FlatEntry& entry : layout_.entries) {
    for (std::int64_t i = entry.offset; i < entry.offset + entry.elements; ++i)
      weights_[static_cast<std::size_t>(i)] = static_cast<float>(i);
  }
}

void SmallEngine::add_to(const train::FlatEntry& entry, const data::Batch& batch,
                         float* gradient) const {
  for (std::int64_t i = entry.offset; i < entry.offset + entry.elements; ++i) {
    for (const data::SampleId& sample : batch.samples) {
      const float weight = weights_[static_cast<std::size_t>(i)];
      gradient[i] += static_cast<float>(slope(sample.index, i, weight));
    }
  }
  const bool may_be_wrong = &entry == &layout_.entries[batch.step % layout_.entries.size()];
  if (may_be_wrong && miscomputes_ && miscomputes_(batch.step)) gradient[entry.offset] += 1;
}

Result<float> SmallEngine::add_gradient(const data::Batch& batch, float* gradient) {
  work_(batch.step);
  for (const train::FlatEntry& entry : layout_.entries)
    add_to(entry, batch, gradient);
  return loss(batch);
}

Result<float> SmallEngine::add_and_report_gradient(const data::Batch& batch, float* gradient,
                                                   train::GradientListener& listener) {
  // Mostly in a backward pass's order, but replicas need not agree on it.
  std::array<std::size_t, 3> order = {2, 1, 0};
  std::swap(order[1], order[mix({batch.step, batch.lane}) % order.size()]);
  for (const std::size_t entry : order) {
    if (entry == order[1]) work_(batch.step);
    if (entry == order[2]) sleep_for(std::chrono::milliseconds(1));
    add_to(layout_.entries[entry], batch, gradient);
    listener.on_final_entry(layout_, entry);
  }
  return loss(batch);
}

Result<float> SmallEngine::loss(const data::Batch& batch) {
  return static_cast<float>(batch.targets());
}

Result<void> SmallEngine::orthogonalize(float*, std::int64_t, std::int64_t) {
  return fail(ErrorKind::unimplemented, "no matrix here is trained by Muon");
}

std::string weights_sha256(const job::Config& config,
                           const std::vector<std::vector<int>>& lanes_of_steps) {
  SmallEngine engine([](std::uint64_t) {});
  const auto lanes = static_cast<std::uint64_t>(config.batch.lanes);
  const auto rate = static_cast<float>(config.optimizer.learning_rate);
  const auto momentum = static_cast<float>(config.optimizer.beta1);
  const auto weights_of = [&](const std::string& name) {
    const train::FlatEntry& entry = *engine.layout().find(name);
    std::vector<float> weights;
    for (std::int64_t i = entry.offset; i < entry.offset + entry.elements; ++i) {
      float weight = engine.weights()[i], moment = 0;
      std::uint64_t first = 0;
      for (const std::vector<int>& in_step : lanes_of_steps) {
        std::int64_t sum = 0;
        for (const int lane : in_step)
          sum += slope(first + static_cast<std::uint64_t>(lane), i, weight);
        const auto share = static_cast<float>(1.0 / static_cast<double>(in_step.size()));
        moment = momentum * moment + static_cast<float>(sum) * share;
        weight -= rate * moment;
        first += lanes;
      }
      weights.push_back(weight);
    }
    return weights;
  };
  Sha256 sha;
  for (const char* const name : {"a", "b", "c"}) {
    const std::vector<float> weights = weights_of(name);
    sha.update(std::as_bytes(std::span(weights)));
  }
  return sha.finish();
}

}  // namespace teson::simulation
