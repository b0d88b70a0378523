#pragma once

#include <memory>
#include <string>
#include <vector>

#include "teson/job/control.h"
#include "teson/train/replica.h"

namespace teson::worker {

/// The losses of job::Evaluator, with the master weights that `read` gives. `corpus` is null where
/// Python makes the batches.
Result<std::vector<double>> validation_losses(const job::Config& config,
                                              const data::PreparedCorpus* corpus,
                                              const train::Engine& engine, train::ReadFloats read);

/// The actor behind job::Evaluator. Makes the engine for its first checkpoint.
std::unique_ptr<job::Evaluator> evaluator(std::string run_dir, std::string prepared,
                                          train::MakeEngine make_engine);

}  // namespace teson::worker
