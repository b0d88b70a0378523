#pragma once

#include <memory>
#include <span>

#include "python/engines/hooks_pass.h"
#include "teson/job/config.h"
#include "teson/profile/scope.h"
#include "teson/train/engine.h"

namespace teson::python {

/// The engine of a Python worker. rank.so and rank_torch.so differ only in these functions, and
/// hosts::worker_program says which of them a job needs.
Result<std::unique_ptr<train::Engine>> make_engine(const job::Config& config,
                                                   const TesonModule& module);

/// Records the module's operators for as long as the result lives, or notes why it cannot.
/// `storages`: see TesonPlace.
std::shared_ptr<void> record_operators(profile::Recorder& recorder, const train::Model& model,
                                       std::span<void* const> storages);

}  // namespace teson::python
