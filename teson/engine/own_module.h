#pragma once

#include <functional>
#include <memory>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/train/engine.h"

namespace torch::nn {
class Module;
}

namespace teson::engine {

/// A module of a user's, and its loss.
struct OwnModule {
  std::shared_ptr<torch::nn::Module> module;
  /// The mean loss of a batch, a tensor of one number. `tokens` and `targets`: int64 [B, T], the
  /// targets one token further on.
  std::function<at::Tensor(const at::Tensor& tokens, const at::Tensor& targets)> loss;
};

/// Trains what `make` returns, which is called once, with torch's random numbers seeded. Buffers
/// that model.averaged names are state of the run; the forward pass must not change others. The
/// module computes where train.device says.
Result<std::unique_ptr<train::Engine>> own_module_engine(const job::Config& config,
                                                         const std::function<OwnModule()>& make);

/// main of a program that model.module names: runs it as one rank with that engine. Returns the
/// exit status.
int run_own_module(const std::function<OwnModule()>& make);

}  // namespace teson::engine
