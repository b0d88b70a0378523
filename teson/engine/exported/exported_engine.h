#pragma once

#include <cstddef>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/engine/passes/bound_model.h"

namespace teson::engine {

/// Makes the training or validation batch of a place in the run, and packs its tensors into
/// `buffer`. It fails if the batch does not have the exported `signature`.
using PackBatch =
    std::function<Result<void>(const data::Batch& place, bool training,
                               const std::string& signature, std::span<std::byte> buffer)>;

/// The engine of a Python model on the compiler's route, from job::model_dir. It runs no Python
/// itself. `pack` is needed unless the job has a corpus.
Result<std::unique_ptr<train::Engine>> exported_engine(const job::Config& config,
                                                       PackBatch pack = {});

/// For the job's device. Its parameters have no values.
Result<CapturedModel> capture_exported(const job::Config& config,
                                       const std::filesystem::path& folder, bool training);

/// Compiles the model in `folder` for the job's device, without running it.
/// The error says why the compiler cannot serve the model.
Result<void> check_exported(const job::Config& config, const std::filesystem::path& folder);

struct ExportedPass {
  double loss = 0, targets = 0;
  std::vector<at::Tensor> gradients;  ///< fp32, one for each parameter that is not frozen
};
/// Runs the training graph in `folder` once, compiled for the job's device but on this CPU, with
/// the seed 0. The weights are the run's initial ones, except those in `replaced`, by their index.
Result<ExportedPass> run_exported(const job::Config& config, const std::filesystem::path& folder,
                                  const at::Tensor& input,
                                  const std::map<std::size_t, at::Tensor>& replaced);

}  // namespace teson::engine
