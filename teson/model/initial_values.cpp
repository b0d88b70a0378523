#include "teson/model/initial_values.h"

#include <algorithm>
#include <cstddef>
#include <numbers>

#include <ATen/ops/empty.h>

#include "teson/base/ceil_div.h"
#include "teson/base/random.h"
#include "teson/graph/parallel_for.h"

namespace teson::model {
namespace {

/// Several times the relative error of log, sqrt and cos (1 ULP each), vectorized and in libm.
constexpr double vector_error = 1e-14;

// CounterRandom::normal() with vectorized functions. Returns false if their error might change how
// a value rounds to float, which is so in about 2 % of the blocks.
bool draw_vectorized(std::span<float> block, CounterRandom random, double deviation) {
  const at::Tensor both = at::empty({2, std::ssize(block)}, at::kDouble);
  double* const radii = both.mutable_data_ptr<double>();
  double* const angles = radii + block.size();
  for (std::size_t i = 0; i < block.size(); ++i) {
    radii[i] = 1.0 - random.uniform();
    angles[i] = 2.0 * std::numbers::pi * random.uniform();
  }
  both[0].log_().mul_(-2.0).sqrt_();
  both[1].cos_();
  std::size_t doubtful = 0;
  for (std::size_t i = 0; i < block.size(); ++i) {
    const double value = deviation * (radii[i] * angles[i]);
    block[i] = static_cast<float>(value * (1 - vector_error));
    doubtful += block[i] == static_cast<float>(value * (1 + vector_error)) ? 0 : 1;
  }
  return doubtful == 0;
}

}  // namespace

void draw_normal(std::span<float> values, std::int64_t first_block, std::uint64_t seed,
                 std::uint64_t name_key, double deviation) {
  constexpr auto size = static_cast<std::size_t>(initial_block);
  const std::int64_t blocks = ceil_div(std::ssize(values), initial_block);
  graph::parallel_for(blocks, 1, [&](std::int64_t first, std::int64_t last) {
    for (std::int64_t index = first; index < last; ++index) {
      const std::span rest = values.subspan(static_cast<std::size_t>(index) * size);
      const std::span block = rest.first(std::min(size, rest.size()));
      CounterRandom random({seed, name_key, static_cast<std::uint64_t>(first_block + index)});
      if (draw_vectorized(block, random, deviation)) continue;
      for (float& value : block)
        value = static_cast<float>(deviation * random.normal());
    }
  });
}

}  // namespace teson::model
