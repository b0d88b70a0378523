#pragma once

#include <memory>
#include <string>

#include "teson/job/control.h"
#include "teson/train/replica.h"

namespace teson::worker {

/// The mean loss over the validation batches. `corpus` is null where Python makes them.
Result<double> validation_loss(const job::Config& config, const data::PreparedCorpus* corpus,
                               train::Engine& engine);

/// The actor behind job::Evaluator. Makes the engine for its first checkpoint.
std::unique_ptr<job::Evaluator> evaluator(std::string run_dir, std::string prepared,
                                          train::MakeEngine make_engine);

}  // namespace teson::worker
