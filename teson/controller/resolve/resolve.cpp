#include "teson/controller/resolve/resolve.h"

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdlib>
#include <thread>
#include <utility>

#include <fmt/format.h>

#include "teson/base/counted.h"
#include "teson/base/file.h"
#include "teson/base/url.h"
#include "teson/console/output.h"
#include "teson/controller/resolve/internal/steps.h"
#include "teson/controller/storage/resume.h"
#include "teson/controller/takeover/lease.h"
#include "teson/controller/takeover/succession.h"
#include "teson/controller/telemetry/run_console.h"
#include "teson/hosts/installed_torch.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/hosts/limits.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/inject.h"
#include "teson/job/model_kind.h"
#include "teson/job/parallel_rules.h"
#include "teson/job/python_batches.h"
#include "teson/job/serves_calls.h"
#include "teson/job/train_version.h"
#include "teson/weights/provide_base.h"

namespace teson::controller {
namespace {

constexpr std::size_t path_bytes_max = 1024;

// How much of a base model is needed. Each includes those before it.
enum class Needs : std::uint8_t { nothing, shape, tokenizer, weights };

struct Steps {
  Needs needs = Needs::shape;
  bool launches = false;      // the command line's hosts and faults apply
  bool checks_ahead = false;  // memory is checked for GPUs that are still to be allocated
  bool runs_here = false;     // device and data are settled, in a folder that workers read
};

// In the order of Purpose.
constexpr std::array<Steps, 9> steps_by_purpose = {{
    {.needs = Needs::weights, .launches = true, .runs_here = true},     // train
    {.needs = Needs::weights, .launches = true, .checks_ahead = true},  // submit
    {.needs = Needs::weights, .launches = true},                        // attach
    {.needs = Needs::nothing, .launches = true, .checks_ahead = true},  // dry_run
    {.needs = Needs::weights, .runs_here = true},                       // debug
    {.needs = Needs::tokenizer},                                        // prepare
    {.needs = Needs::shape},                                            // plan
    {.needs = Needs::shape},                                            // graph
    {.needs = Needs::nothing, .runs_here = true},                       // replay
}};

// How many steps train.epochs is follows from the corpus. Until that is prepared, the run counts as
// unfinished and as long enough for any fault, unless an earlier session has found the number.
void presume_steps(job::Config& config, const std::optional<job::Config>& before) {
  if (!config.train.epochs) return;
  const bool is_known = before && before->train.epochs == config.train.epochs;
  config.train.steps = is_known ? before->train.steps : job::steps_unknown;
}

// The folder keeps the configuration, and is used from other working folders. Which corpus it was
// is told by its manifest; its names stay as they were given, since they are part of what a run is.
Result<void> make_absolute(job::Config& config) {
  config.run.dir = job::run_dir(config).string();
  for (const auto& [path, key] :
       {std::pair(&config.run.dir, "run.dir"), std::pair(&config.checkpoint.dir, "checkpoint.dir"),
        std::pair(&config.data.prepared, "data.prepared")}) {
    if (!path->empty() && !is_url(*path)) *path = std::filesystem::absolute(*path).string();
    // The folder's config.toml must be readable again.
    if (path->size() <= path_bytes_max) continue;
    return fail(ErrorKind::invalid, "{}: expected a path of at most {} bytes, found one of {}", key,
                path_bytes_max, path->size());
  }
  return {};
}

// Only a run that an earlier release has begun may have an earlier version.
Result<void> refuse_earlier_versions(const job::Config& config) {
  const bool is_old_data =
      config.data.version.value_or(data::newest_data_version) < data::newest_data_version;
  const bool is_old_training =
      config.train.version.value_or(job::newest_train_version) < job::newest_train_version;
  if (!(is_old_data || is_old_training) || has_checkpoint(config)) return {};
  return fail(ErrorKind::invalid, "{}: a new run has the newest version; leave the key out",
              is_old_data ? "data.version" : "train.version");
}

// Applies the command line, and refuses its mistakes before the run's folder changes.
Result<void> place_job(Draft& draft) {
  job::Config& config = draft.config;
  const SessionOptions& options = draft.options;
  presume_steps(config, draft.before);
  TESON_TRY(const auto faults, job::parse_faults(options.faults));
  if (!options.on) {
    TESON_TRY_VOID(choose_hosts(draft));
  } else if (const int gpus = options.hosts.gpus_per_node; gpus > 0) {
    TESON_TRY(config, assign_gpus(config, {std::max(options.hosts.count, 1), gpus,
                                           options.keeps_replicas}));
  }
  TESON_TRY_VOID(job::check_faults(faults, config));
  if (options.on) return {};  // the first of them checks the rest
  TESON_TRY_VOID(check_min_nodes(draft));
  // The length of train.epochs is only known later.
  if (options.profile && !config.train.epochs)
    TESON_TRY_VOID(steps_to_profile(*options.profile, 0, config.train.steps));
  if (job::is_built_in(config) && !draft.hosts.container)
    TESON_TRY_VOID(hosts::torch_library_path());
  TESON_TRY_VOID(hosts::check_open_files(config.cluster.workers(), 0));
  return make_absolute(config);
}

// Makes the job a new run of one eager worker in `folder`, with the choices and the tokens of the
// run that has begun.
Result<void> isolate(Draft& draft, const std::filesystem::path& folder) {
  job::Config& config = draft.config;
  TESON_TRY_VOID(job::require(config, job::Feature::debugging));
  const job::DeviceKind device = config.train.device;
  TESON_TRY_VOID(keep_choices(config, draft.before));
  // A run may be debugged on other hardware, and after its dataset has changed.
  config.train.device = device;
  config.data.dataset_size.reset();
  if (config.train.route) config.train.route = job::Route::hooks;
  if (const job::Config* const run = std::exchange(draft.record, nullptr)) {
    if (!config.model.vocabulary) config.model.vocabulary = run->model.vocabulary;
    config.data.prepared = job::prepared_dir(config).string();
  }
  draft.before.reset();
  make_one_worker(config, folder);
  config.train.recompute.reset();
  return {};
}

Result<void> find_pretrained(Draft& draft, const JobRequest& request, Needs needs) {
  if (needs == Needs::nothing) return {};
  if (job::is_script(draft.config) && request.purpose != Purpose::debug) return {};
  if (needs == Needs::shape && weights::needs_providing(draft.config) && !draft.before)
    return fail(ErrorKind::invalid, "it would have to be downloaded or converted first");
  TESON_TRY_VOID(choose_model(draft));
  if (request.purpose == Purpose::debug) TESON_TRY_VOID(isolate(draft, request.debug_folder));
  if (needs == Needs::weights) TESON_TRY_VOID(find_base_weights(draft));
  TESON_TRY_VOID(take_base_shape(draft));
  if (needs >= Needs::tokenizer && job::has_corpus(draft.config))
    TESON_TRY_VOID(find_tokenizer(draft));
  draft.base_model.reset();
  return {};
}

// The pod that this one takes the place of may live on for a while, on a machine that the cluster
// does not reach.
Result<void> open_folder(Draft& draft) {
  LeaseWatch lease({draft.config.run.dir});
  for (bool is_told = false; !draft.folder;) {
    lease.look();
    auto folder = job::RunFolder::open(draft.config.run.dir, draft.config, draft.folder_options);
    if (folder) {
      draft.folder = std::make_unique<job::RunFolder>(std::move(*folder));
    } else if (folder.error().kind != ErrorKind::overloaded ||
               !hosts::own_launcher().keeps_processes()) {
      return fail(folder.error());
    } else if (draft.stop.stop_requested()) {
      return fail(ErrorKind::aborted, "asked to stop");
    } else if (lease.claim()) {
      TESON_TRY_VOID(fence_predecessor(draft.config));
    } else {
      if (!std::exchange(is_told, true)) {
        console::tell_message(
            folder.error().message +
                ". Waiting for that lock, or until its holder stops renewing its lease",
            "warning");
      }
      std::this_thread::sleep_for(std::chrono::seconds(1));
    }
  }
  if (!draft.hosts.is_takeover) Lease::revoke(draft.folder->paths());
  TESON_TRY_VOID(refuse_checkpoints_of_another_run(draft.config));
  TESON_TRY_VOID(checkpoint_store(draft.config).probe());
  return draft.mirror ? draft.mirror->start() : Result<void>();
}

// Prepares the corpus in the run's folder, and settles what follows from it.
Result<void> prepare_data(Draft& draft) {
  job::Config& config = draft.config;
  if (job::is_script(config)) {
    if (draft.hosts.container) return {};
    TESON_TRY(const auto python, hosts::model_python(config));
    if (!is_checking() && !job::serves_calls(config))
      console::tell("python: {}\n", python.string());
    return {};
  }
  if (job::has_corpus(config)) {
    TESON_TRY(draft.corpus, prepare_corpus(config, draft.pretrained, false, draft.stop));
  }
  console::tell(draft.corpus ? draft.corpus->report
                             : fmt::format("batches: from {}\n", job::batch_source(config)));
  TESON_TRY_VOID(keep_tokenizer(config, draft.pretrained));
  TESON_TRY_VOID(keep_base_model(draft));
  draft.pretrained = {};
  if (!draft.corpus) return {};
  TESON_TRY_VOID(fit_conversations(draft));
  TESON_TRY_VOID(choose_packing(draft));
  config.data.version = draft.corpus->corpus.manifest().version;
  TESON_TRY_VOID(follow_earlier_stage(draft));
  TESON_TRY(const auto length, check_corpus(config, draft.corpus->corpus));
  config.train.steps = length.steps;
  console::tell(length.report);
  return {};
}

// `teson prepare` runs no code of the user's, and its tokens are right without a model.
Result<void> prepare_corpus_alone(Draft& draft) {
  TESON_TRY(draft.corpus, prepare_corpus(draft.config, draft.pretrained, true, draft.stop));
  TESON_TRY_VOID(fit_conversations(draft));
  const auto chosen = uses_transformers(draft.config) ? choose_packing(draft) : Result<void>();
  if (!chosen) console::tell_message(chosen.error().message, "warning");
  return {};
}

// Settles what prepare_python_model would, without a run.
Result<void> describe_for_plan(Draft& draft) {
  job::TrainSection& train = draft.config.train;
  TESON_TRY_VOID(job::require(draft.config, job::Feature::plan_command));
  train.compute = job::choose_compute(train.compute, train.device == job::DeviceKind::cuda);
  TESON_TRY(draft.model, describe_model(draft, draft.config));
  if (draft.model->model.has_hooks) train.route = job::Route::hooks;
  if (draft.model->recomputes && !train.recompute) train.recompute = job::Recompute::full;
  return {};
}

Result<void> write_record(const job::Config& config) {
  return write_file_atomic(job::RunPaths{config.run.dir}.config(), job::to_toml(config));
}

// `before` is what the folder held, also if that run had not begun. A run may be given another
// length, and its learning rate may follow that.
void tell_run(const job::Config& config, const job::Config& before) {
  const job::ClusterSection& cluster = config.cluster;
  if (is_checking()) return;
  if (config.script.torchrun) return console::tell("run:    '{}'\n", config.run.dir);
  console::tell("run:    '{}', {}{}\n", config.run.dir, counted(cluster.replicas, "replica"),
                cluster.workers_per_lane() > 1 ? " of " + job::replica_text(cluster) : "");
  if (before.train.steps == config.train.steps || before.train.steps == job::steps_unknown ||
      job::is_script(config))
    return;
  console::tell("length: {} steps instead of {}{}\n", config.train.steps, before.train.steps,
                job::steps_move_the_rate(config)
                    ? "; from here on the learning rate is that of a run of this length"
                    : "");
}

}  // namespace

void make_one_worker(job::Config& config, const std::filesystem::path& folder) {
  config.run.dir = folder.string();
  config.checkpoint.dir.clear();
  config.cluster.replicas = config.cluster.min_replicas = config.cluster.shards = 1;
  config.cluster.tensor_parallel = config.cluster.context_parallel = 1;
  config.cluster.pipeline_parallel = 1;
  if (config.cluster.expert_parallel) config.cluster.expert_parallel = 1;
}

Result<std::unique_ptr<const ResolvedJob>> resolve_job(job::Config given,
                                                       const JobRequest& request) {
  const Purpose purpose = request.purpose;
  const Steps& steps = steps_by_purpose.at(static_cast<std::size_t>(purpose));
  Draft draft{{.config = std::move(given)}, request.options, request.stop};
  job::Config& config = draft.config;
  if (is_url(config.checkpoint.dir) && (purpose == Purpose::train || purpose == Purpose::submit)) {
    draft.mirror = std::make_unique<RunMirror>(config, request.stop);
    TESON_TRY_VOID(draft.mirror->open(request.options.start_anew));
  }
  draft.before =
      purpose == Purpose::replay ? config : resumed_config(config, request.options.start_anew);
  TESON_TRY_VOID(find_origin(draft, steps.launches && purpose != Purpose::dry_run));
  draft.is_resumed = draft.before.has_value();

  if (job::is_script(config) && purpose == Purpose::prepare)
    return fail(ErrorKind::invalid, "a script owns its data, so there is nothing to prepare");
  if (steps.launches) TESON_TRY_VOID(place_job(draft));
  if (const auto found = find_pretrained(draft, request, steps.needs); !found) {
    // The base model may lie on the cluster, or be a run that is still to come.
    if (steps.needs != Needs::shape) return fail(found.error());
    draft.base_model_error = found.error();
  }
  if (purpose == Purpose::train && !draft.is_resumed)
    TESON_TRY_VOID(refuse_earlier_versions(config));
  // Only the first pod sees whether its run has begun.
  if (!request.options.on) TESON_TRY_VOID(keep_choices(config, draft.before));
  if (steps.launches && purpose != Purpose::dry_run) TESON_TRY_VOID(choose_start(draft));
  // A dry run has not read the shape of a base model.
  if (steps.checks_ahead && (steps.needs != Needs::nothing || config.train.init_from.empty()))
    TESON_TRY_VOID(check_before_submitting(draft));
  if (steps.runs_here) TESON_TRY_VOID(choose_device(draft));

  if (purpose == Purpose::train) {
    // Only the built-in model's size is known before anything is written.
    if (job::is_built_in(config)) TESON_TRY_VOID(fit_memory(draft));
    const auto recorded = job::load_config(job::RunPaths{config.run.dir}.config());
    TESON_TRY_VOID(open_folder(draft));
    TESON_TRY_VOID(prepare_data(draft));
    if (begins_stage(draft)) TESON_TRY_VOID(begin_stage(draft));
    if (job::is_python_model(config)) TESON_TRY_VOID(prepare_python_model(draft));
    draft.corpus.reset();
    TESON_TRY_VOID(write_record(config));
    if (!draft.model) TESON_TRY_VOID(fit_memory(draft));
    TESON_TRY_VOID(prepare_sizing(draft));
    TESON_TRY_VOID(write_record(config));
    TESON_TRY(const auto faults, job::parse_faults(draft.options.faults));
    TESON_TRY_VOID(job::check_faults(faults, config));
    tell_run(config, recorded && draft.folder->existed() ? *recorded : config);
  } else if (purpose == Purpose::debug) {
    TESON_TRY_VOID(prepare_data(draft));
    TESON_TRY_VOID(write_record(config));
  } else if (purpose == Purpose::replay) {
    TESON_TRY_VOID(open_folder(draft));
    TESON_TRY_VOID(fit_memory(draft));
    TESON_TRY_VOID(prepare_sizing(draft));
    TESON_TRY_VOID(write_record(config));
  } else if (purpose == Purpose::prepare) {
    TESON_TRY_VOID(prepare_corpus_alone(draft));
  } else if (purpose == Purpose::plan) {
    TESON_TRY_VOID(describe_for_plan(draft));
  }
  return std::make_unique<const ResolvedJob>(std::move(static_cast<ResolvedJob&>(draft)));
}

}  // namespace teson::controller
