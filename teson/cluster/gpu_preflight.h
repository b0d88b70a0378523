#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <string_view>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/plan/device.h"
#include "teson/plan/pass_memory.h"

namespace teson::cluster {

/// The plan::DryRun that starts `teson-worker`. It needs no GPU and takes seconds.
Result<std::string> dry_run_in_worker(const job::Config& config);
/// The same for the Python model exported in `folder`, on the job's train.device.
Result<std::string> dry_run_exported(const job::Config& config,
                                     const std::filesystem::path& folder);

/// The bytes for each of a node's `workers`, given the output of `teson-worker devices`. It is
/// unset if that lists no GPU, or one without a size.
std::optional<double> gpu_bytes_per_worker(std::string_view devices, int workers);

struct GpuCheck {
  std::optional<double> capacity;           ///< per worker; unset if the GPUs are not known here
  std::optional<std::uint64_t> vocabulary;  ///< of the job's tokenizer, if it brings one
  bool is_resumed = false;
  plan::DryRun dry_run = dry_run_in_worker;
  const plan::Device* product = nullptr;  ///< null unless the GPUs here are of a known kind
};

/// Whether the job would fit a GPU even if a pass took twice its estimate, so that it needs no dry
/// run.
bool fits_gpu_by_far(job::Config config, const plan::Model& model, double capacity);

/// Checks a model against train.memory_budget, else against `capacity`, else against the
/// largest known GPU. It fails with `invalid` and names a layout that fits. Otherwise it settles
/// train.recompute, for unknown GPUs as if they were the smallest known, and returns lines for the
/// user. train.compute must be settled.
Result<std::string> fit_gpu_memory(job::Config& config, const plan::Model& model,
                                   const GpuCheck& check);
/// The same for the built-in model. It does nothing for a model.module.
Result<std::string> fit_gpu_memory(job::Config& config, const GpuCheck& check);

}  // namespace teson::cluster
