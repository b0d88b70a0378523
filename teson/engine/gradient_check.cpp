#include "teson/engine/gradient_check.h"

#include <array>
#include <cmath>
#include <span>

#include "teson/base/random.h"
#include "teson/train/sharding/parameter_store.h"

namespace teson::engine {
namespace {

// Of two passes at the initial weights: the gradient, followed by the loss.
Result<std::array<std::vector<float>, 2>> first_passes(const train::Engine& engine,
                                                       const data::Batch& batch) {
  const train::Group alone;
  const train::Shards shards(engine.layout(), {0, engine.layout().elements}, 1);
  const auto arrays = engine.backend().make_arrays(engine.layout());
  TESON_TRY(const auto store,
            engine.backend().make_store({job::Share::update, alone, engine, *arrays, shards}));
  TESON_TRY_VOID(store->initialize());
  TESON_TRY_VOID(store->weights_changed());
  const auto elements = static_cast<std::size_t>(engine.layout().elements);
  const train::Array gradient = arrays->allocate(elements);
  std::vector<std::uint64_t> digests(engine.layout().entries.size());
  TESON_TRY_VOID(store->trial(batch, digests));
  std::array<std::vector<float>, 2> passes;
  for (std::vector<float>& values : passes) {
    TESON_TRY(const auto result, store->add_gradient({batch}, gradient.get()));
    values.resize(elements + 1, result.loss);
    arrays->read(gradient.get(), std::span(values).first(elements));
  }
  return passes;
}

double relative_error(const float* found, const float* expected, std::int64_t count) {
  double difference = 0, length = 0;
  for (std::int64_t i = 0; i < count; ++i) {
    difference += std::pow(double{found[i]} - double{expected[i]}, 2);
    length += std::pow(double{expected[i]}, 2);
  }
  if (std::isnan(difference)) return HUGE_VAL;
  return difference == 0 ? 0 : std::sqrt(difference / length);
}

}  // namespace

data::Batch random_batch(const job::Config& config, std::size_t vocabulary) {
  data::Batch batch{.rows = static_cast<std::size_t>(config.batch.sequences),
                    .width = static_cast<std::size_t>(config.batch.sequence_length) + 1};
  CounterRandom random({config.train.seed});
  for (std::size_t i = 0; i < batch.rows * batch.width; ++i) {
    batch.tokens.push_back(static_cast<std::int64_t>(random.below(vocabulary)));
    if (!config.data.document_masking.value_or(false)) continue;
    const bool starts = i % batch.width == 0 || random.below(batch.width) < 3;
    batch.positions.push_back(starts ? 0 : batch.positions.back() + 1);
  }
  return batch;
}

Result<GradientCheck> check_gradients(train::Engine& engine, train::Engine& reference,
                                      const data::Batch& batch) {
  return train::attempt([&]() -> Result<GradientCheck> {
    TESON_TRY(const auto of_reference, first_passes(reference, batch));
    TESON_TRY(const auto passes, first_passes(engine, batch));
    const auto &expected = of_reference[0], &found = passes[0], &again = passes[1];
    double error = relative_error(&found.back(), &expected.back(), 1);
    for (const train::FlatEntry& entry : engine.layout().entries) {
      error = std::max(error, relative_error(found.data() + entry.offset,
                                             expected.data() + entry.offset, entry.elements));
    }
    return GradientCheck{error, found == again};
  });
}

}  // namespace teson::engine
