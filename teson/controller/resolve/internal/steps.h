#pragma once

// The steps of resolve_job, in the order in which it takes them. Only they change a configuration.

#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <stop_token>
#include <string>

#include <nlohmann/json_fwd.hpp>

#include "teson/controller/resolve/resolve.h"
#include "teson/controller/storage/branch.h"
#include "teson/data/python_helper.h"
#include "teson/plan/device.h"
#include "teson/weights/model_source.h"

namespace teson::controller {

/// A job while it is being resolved.
struct Draft : ResolvedJob {
  const SessionOptions& options;
  const std::stop_token& stop;
  std::optional<job::Config> before{};  ///< the record in the run's folder, if the run has begun
  std::optional<Branch> branch{};       ///< if the run is to begin as one
  const job::Config* record = nullptr;  ///< `before`, if it has this job's base model and corpus
  std::unique_ptr<weights::ModelSource> base_model{};  ///< null until it is needed
  std::string gpus{};  ///< what `teson-worker devices` prints here, if the run uses GPUs
  std::unique_ptr<data::PythonHelper> exporter{};  ///< if set, it is importing for the export
};

inline bool uses_transformers(const job::Config& config) {
  return config.model.module == job::transformers_module;
}

inline bool begins_stage(const Draft& draft) {
  return draft.branch && draft.branch->is_stage();
}

struct GpuRequest {
  int nodes = 1;
  int gpus_per_node = 0;
  bool keeps_replicas = false;  ///< the command line has set cluster.replicas
};

/// Makes a job train on these GPUs, with one worker for each unless it keeps its replicas. It is
/// `invalid` if the job cannot use GPUs, or if workers would have to share one.
Result<job::Config> assign_gpus(job::Config config, const GpuRequest& request);
/// Takes the hosts that the command line names, or else all nodes of this process's SLURM job.
/// Raises cluster.replicas so that every host, and every GPU, has a worker.
Result<void> choose_hosts(Draft& draft);
/// Refuses a --min-nodes on which the job could not start; with `check`, also for lack of memory.
Result<void> check_min_nodes(const Draft& draft, const SizeCheck& check = {});

/// Makes a new run with --start-from look like its origin: sets Draft::before and Draft::branch.
Result<void> find_origin(Draft& draft, bool may_write);
/// Does what --start-anew, --start-from, --rewind and --accept-changes need before the run's folder
/// is opened.
Result<void> choose_start(Draft& draft);

/// Makes the paths of train.init_from and data.tokenizer absolute, and settles train.version. Where
/// the built-in model cannot serve, model.module becomes job::transformers_module.
Result<void> choose_model(Draft& draft);
/// Sets Draft::base_model unless it is set, and downloads what that needs.
Result<void> open_base_model(Draft& draft);
/// Downloads and checks the base model's weights, unless the run no longer needs them.
Result<void> find_base_weights(Draft& draft);
/// Takes the numbers of [model] from the base model.
Result<void> take_base_shape(Draft& draft);
/// Finds the tokenizer and the chat template, and grows model.vocabulary for new tokens.
Result<void> find_tokenizer(Draft& draft);

/// A run keeps the engine, device, precision, route and packing that it began with, wherever the
/// user has left the choice open, since others would change its bits.
Result<void> keep_choices(job::Config& config, const std::optional<job::Config>& before);
/// What train.device stands for before any hardware is seen. A resumed run (`before`) keeps its
/// device; a new one that `has_gpus` from its scheduler must use them. Otherwise "auto" stays.
job::DeviceKind presumed_device(const job::Config& config, const std::optional<job::Config>& before,
                                bool has_gpus);
/// Settles train.engine: the graph, unless the resumed run (`before`) was eager. A C++ model.module
/// on a GPU is eager unless its configuration asks for the graph or needs it, so its engine stays
/// unset as long as train.device is "auto".
void choose_engine(job::Config& config, const std::optional<job::Config>& before);

/// Refuses a job for GPUs that fits none that are known. It settles nothing, since the job checks
/// again on the GPUs that it is given.
Result<void> check_before_submitting(const Draft& draft);
/// Settles train.device and train.compute, and says which GPUs there are if they are taken.
Result<void> choose_device(Draft& draft);

/// These two leave in the run's folder what workers and later sessions need of Draft::pretrained.
Result<void> keep_tokenizer(const job::Config& config, const Pretrained& pretrained);
Result<void> keep_base_model(const Draft& draft);
/// Tries whether a Python model keeps packed conversations apart (training.models.export.trial),
/// and if it does not, sets data.packing to false and says what that costs. `invalid` if the job
/// insists on what the model cannot do. Reads no weights. A run that has begun keeps its packing.
Result<void> choose_packing(Draft& draft);

/// For batch.fit_conversations in a new run. `invalid` if the base model's context is too short.
Result<void> fit_conversations(Draft& draft);
/// Lets a stage, or a new run whose train.init_from is a run, go on in each source that both have.
Result<void> follow_earlier_stage(Draft& draft);
/// A stage gets its checkpoint only now, so that a mistake in its data can still be corrected.
Result<void> begin_stage(const Draft& draft);
/// Builds a Python model once in a child process, exports it into job::model_dir if the compiler
/// can serve, and prints the route. Settles train.route and what else follows from the model and
/// its data.
Result<void> prepare_python_model(Draft& draft);
/// The same export without weights and without a run, into an existing `folder`: for a plan.
Result<void> describe_python_model(const job::Config& config, const std::filesystem::path& folder,
                                   const std::stop_token& stop);
/// A process of the model's Python, for one trial or export.
Result<std::unique_ptr<data::PythonHelper>> model_helper(const job::Config& config,
                                                         const std::stop_token& stop);
/// Adds the job's settings to `request`. Calls `on_miss` if the export cache has no answer.
Result<nlohmann::json> ask_model_python(data::PythonHelper& helper, const job::Config& config,
                                        nlohmann::json request,
                                        const std::function<Result<void>()>& on_miss = {});

/// For a built-in or Python model whose train.device and train.compute are settled. A Python model
/// is exported into a temporary folder, unless the run's folder is open and so holds its export.
Result<DescribedModel> describe_model(const Draft& draft, const job::Config& config);
/// Sets Draft::model, and chooses train.recompute, unless it is given, so that a worker needs no
/// more memory than train.memory_budget, its GPU, or its share of this machine. `invalid`, with who
/// needs what, if nothing helps.
Result<void> fit_memory(Draft& draft);
/// Sets Draft::check_size and Draft::choose_buckets.
Result<void> prepare_sizing(Draft& draft);

struct GpuCheck {
  std::optional<double> capacity{};       ///< per worker; unset if the GPUs are not known here
  const plan::Device* product = nullptr;  ///< null unless the GPUs here are of a known kind
  bool is_resumed = false;
};

/// Whether the job would fit a GPU even if a pass took twice its estimate, so that it needs no dry
/// run.
bool fits_gpu_by_far(job::Config config, const plan::Model& model, double capacity);
/// Checks a model against train.memory_budget, else against `capacity`, else against the
/// largest known GPU. It fails with `invalid` and names a layout that fits. Otherwise it settles
/// train.recompute, for unknown GPUs as if they were the smallest known, and returns lines for the
/// user.
Result<std::string> fit_gpu_memory(job::Config& config, const DescribedModel& described,
                                   const GpuCheck& check);

struct AutomaticBuckets {
  plan::BucketSizes planned;  ///< before any link is measured
  ChooseBuckets choose;       ///< empty if there is nothing to choose
};

/// The choice is not recorded in the run's configuration, so each session makes its own.
AutomaticBuckets automatic_buckets(const Draft& draft, const GpuCheck& check);

}  // namespace teson::controller
