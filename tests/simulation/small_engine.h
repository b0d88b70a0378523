#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "teson/job/config.h"
#include "teson/train/engine.h"

namespace teson::simulation {

using Work = std::function<void(std::uint64_t steps, std::uint64_t lane)>;

/// A model of a few numbers. Its gradients are whole numbers that depend on samples and weights, so
/// that their sums are exact, in whatever order they are added.
///
/// `work` is called in each pass, with the number of steps before its own, and takes the time that
/// a pass takes. `miscomputes` is called likewise: whether the pass gets its gradient wrong.
/// `backend` may be null.
std::unique_ptr<train::Engine> small_engine(Work work,
                                            std::function<bool(std::uint64_t steps)> miscomputes,
                                            std::unique_ptr<train::Backend> backend);

/// What the weights of a run come to, as RunEnd::weights_sha256, if each step's gradient is the
/// mean over these lanes. Worked out sample by sample, without any of the code that trains. For
/// gradient descent with momentum at a constant rate, without decay and clipping, and lanes of one
/// token.
std::string weights_sha256(const job::Config& config,
                           const std::vector<std::vector<int>>& lanes_of_steps);

}  // namespace teson::simulation
