#pragma once

#include <span>

#include "teson/train/flat_layout.h"
#include "teson/train/optim/update_kernels.h"

namespace teson::train {

/// The sum of squares of each block, in fp64 (squares of floats are exact in it), into `sums`, one
/// a block; 0 for averaged blocks, which hold no gradient. Infinite or NaN where a gradient is.
/// Whoever holds a block gets the same bits, whatever its alignment.
void block_square_sums(std::span<const FlatBlock> blocks, const float* gradients,
                       std::span<double> sums);
/// The same wherever the gradients lie.
void block_square_sums(const UpdateKernels& kernels, std::span<const FlatBlock> blocks,
                       const float* gradients, std::span<double> sums);

/// Adds the blocks' sums along a balanced binary tree over their numbers.
double combine_square_sums(std::span<const double> sums);

/// What to multiply a gradient of norm `norm` by so that its norm is at most `norm_max`: min(1,
/// norm_max / norm). 1 if norm_max is 0 (no clipping) or the norm is not finite (skip such a step).
double clip_factor(double norm, double norm_max);

}  // namespace teson::train
