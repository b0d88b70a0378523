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
#include "teson/train/testing.h"

namespace teson::simulation {
namespace {

/// What a sample adds to the gradient of the weight at `place`.
std::int64_t slope(std::uint64_t sample, std::int64_t place, float weight) {
  const std::uint64_t of_sample = mix({sample, static_cast<std::uint64_t>(place)}) % 16;
  const auto of_weight = static_cast<std::int64_t>(std::floor(weight * 64)) & 7;
  return static_cast<std::int64_t>(of_sample) + of_weight;
}

// Three blocks, so that ranks of a group have shards of their own. By name in another order. The
// weight at element i starts as i.
train::FlatLayout small_layout() {
  train::FlatLayout layout;
  layout.add({.name = "c", .shape = {4, 5}, .decay = false});
  layout.add({"a", {7}});
  layout.add({"b", {12}});
  return layout;
}

struct SmallPass {
  // With a listener, it reports one parameter before `work`, and pauses between the others.
  train::PassResult operator()(const train::PassCall& call) const {
    const data::Batch& batch = call.batch;
    if (call.kind == train::PassKind::training && call.listener == nullptr) {
      work(batch.step, batch.lane);
      for (const train::FlatEntry& entry : layout.entries)
        add_to(entry, call);
    } else if (call.listener != nullptr) {
      // Mostly in a backward pass's order, but replicas need not agree on it.
      std::array<std::size_t, 3> order = {2, 1, 0};
      std::swap(order[1], order[mix({batch.step, batch.lane}) % order.size()]);
      for (const std::size_t entry : order) {
        if (entry == order[1]) work(batch.step, batch.lane);
        if (entry == order[2]) sleep_for(std::chrono::milliseconds(1));
        add_to(layout.entries[entry], call);
        call.listener->on_final_entry(layout, entry);
      }
    }
    return {static_cast<float>(batch.targets()), static_cast<double>(batch.targets())};
  }

  void add_to(const train::FlatEntry& entry, const train::PassCall& call) const {
    const data::Batch& batch = call.batch;
    const float* const weights = train::test::floats_of(call.weights.trained);
    for (std::int64_t i = entry.offset; i < entry.offset + entry.elements; ++i) {
      for (const data::SampleId& sample : batch.samples)
        call.gradient[i] += static_cast<float>(slope(sample.index, i, weights[i]));
    }
    const bool may_be_wrong = &entry == &layout.entries[batch.step % layout.entries.size()];
    if (may_be_wrong && miscomputes(batch.step)) call.gradient[entry.offset] += 1;
  }

  Work work;
  std::function<bool(std::uint64_t)> miscomputes;
  train::FlatLayout layout = small_layout();
};

}  // namespace

std::unique_ptr<train::Engine> small_engine(Work work,
                                            std::function<bool(std::uint64_t steps)> miscomputes,
                                            std::unique_ptr<train::Backend> backend) {
  const SmallPass pass{std::move(work), std::move(miscomputes)};
  auto engine =
      train::test::engine_of({.parameters = pass.layout.entries, .run = pass}, std::move(backend));
  for (const train::FlatEntry& entry : pass.layout.entries) {
    for (std::int64_t i = entry.offset; i < entry.offset + entry.elements; ++i)
      engine->model().master()[static_cast<std::size_t>(i)] = static_cast<float>(i);
  }
  return engine;
}

std::string weights_sha256(const job::Config& config,
                           const std::vector<std::vector<int>>& lanes_of_steps) {
  const train::FlatLayout layout = small_layout();
  const auto lanes = static_cast<std::uint64_t>(config.batch.lanes);
  const auto rate = static_cast<float>(config.optimizer.learning_rate);
  const auto momentum = static_cast<float>(config.optimizer.beta1);
  const auto weights_of = [&](const std::string& name) {
    const train::FlatEntry& entry = *layout.find(name);
    std::vector<float> weights;
    for (std::int64_t i = entry.offset; i < entry.offset + entry.elements; ++i) {
      float weight = static_cast<float>(i), moment = 0;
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
