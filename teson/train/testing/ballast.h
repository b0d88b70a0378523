#pragma once

#include <span>

namespace teson::train::test {

/// Adds to each element of `gradient` a small part of its weight, and one of `terms`, in turn.
/// The trainer's tests spend most of their time here, so unlike them it is compiled optimized.
void add_ballast_gradient(std::span<float> gradient, const float* weights,
                          std::span<const float> terms);

}  // namespace teson::train::test
