#include "teson/train/optim/gradient_norm.h"

#include <array>
#include <bit>
#include <cmath>

#include "teson/base/check.h"

namespace teson::train {
namespace {

// Element i of a block goes to partial sum i mod 16, so that the compiler may use vectors of any
// width and the bits stay.
constexpr std::int64_t partials = 16;

double block_sum(const float* gradients, std::int64_t count) {
  std::array<double, partials> partial{};
  const std::int64_t whole = count / partials * partials;
  for (std::int64_t i = 0; i < whole; i += partials) {
    for (std::int64_t j = 0; j < partials; ++j) {
      const auto value = static_cast<double>(gradients[i + j]);
      partial[static_cast<std::size_t>(j)] += value * value;
    }
  }
  for (std::int64_t i = whole; i < count; ++i) {
    const auto value = static_cast<double>(gradients[i]);
    partial[static_cast<std::size_t>(i - whole)] += value * value;
  }
  return combine_square_sums(partial);
}

}  // namespace

void block_square_sums(std::span<const FlatBlock> blocks, const float* gradients,
                       std::span<double> sums) {
  TESON_CHECK(sums.size() == blocks.size(), sums.size(), blocks.size());
  for (std::size_t i = 0; i < blocks.size(); ++i) {
    const FlatBlock& block = blocks[i];
    sums[i] = block.averaged ? 0.0 : block_sum(gradients + block.begin, block.end - block.begin);
  }
}

void block_square_sums(const UpdateKernels& kernels, std::span<const FlatBlock> blocks,
                       const float* gradients, std::span<double> sums) {
  if (kernels.device != nullptr) return kernels.device->square_sums(blocks, gradients, sums);
  kernels.on_host_threads(blocks, [&](std::span<const FlatBlock> part, std::size_t first) {
    block_square_sums(part, gradients, sums.subspan(first, part.size()));
  });
}

double combine_square_sums(std::span<const double> sums) {
  if (sums.empty()) return 0.0;
  if (sums.size() == 1) return sums.front();
  const std::size_t left = std::bit_ceil(sums.size()) / 2;
  return combine_square_sums(sums.first(left)) + combine_square_sums(sums.subspan(left));
}

double clip_factor(double norm, double norm_max) {
  if (norm_max <= 0 || !std::isfinite(norm) || norm <= norm_max) return 1.0;
  return norm_max / norm;
}

}  // namespace teson::train
