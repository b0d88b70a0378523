#include "teson/cluster/session.h"

#include <chrono>
#include <csignal>
#include <cstdlib>
#include <filesystem>
#include <optional>
#include <stop_token>
#include <thread>
#include <utility>

#include <fmt/format.h>

#include "teson/base/clock.h"
#include "teson/base/file.h"
#include "teson/base/random.h"
#include "teson/cluster/choose_buckets.h"
#include "teson/cluster/choose_hosts.h"
#include "teson/cluster/choose_packing.h"
#include "teson/cluster/control/controller.h"
#include "teson/cluster/event_queue.h"
#include "teson/cluster/fit_hardware.h"
#include "teson/cluster/gpu_preflight.h"
#include "teson/cluster/installed_torch.h"
#include "teson/cluster/launchers/scheduler.h"
#include "teson/cluster/launchers/slurm.h"
#include "teson/cluster/limits.h"
#include "teson/cluster/preflight.h"
#include "teson/cluster/prepare_corpus.h"
#include "teson/cluster/python_model.h"
#include "teson/cluster/python_plan.h"
#include "teson/cluster/resume.h"
#include "teson/cluster/session_end.h"
#include "teson/cluster/signals.h"
#include "teson/cluster/submit.h"
#include "teson/cluster/telemetry/run_journal.h"
#include "teson/console/output.h"
#include "teson/job/inject.h"
#include "teson/job/model_kind.h"
#include "teson/job/parallel_rules.h"
#include "teson/job/python_batches.h"
#include "teson/job/run_folder.h"
#include "teson/net/certificates.h"

namespace teson::cluster {
namespace {

using namespace std::chrono_literals;

constexpr std::size_t path_bytes_max = 1024;
constexpr int requeues_max = 100;
constexpr std::int64_t steps_unknown = 1'000'000'000;

// A signal before the workers run ends the preparation; later ones are the controller's.
struct SignalTarget {
  EventQueue queue;
  std::stop_source preparation;
  Controller* controller = nullptr;  // queue's thread only
};

// As it will stand in the folder's config.toml, which must be readable again.
Result<std::string> absolute_path(const std::string& path, const char* key) {
  std::string absolute = std::filesystem::absolute(path).string();
  if (absolute.size() <= path_bytes_max) return absolute;
  return fail(ErrorKind::invalid, fmt::format("{}: expected a path of at most {} bytes, found one "
                                              "of {}",
                                              key, path_bytes_max, absolute.size()));
}

// The folder keeps the configuration, and is used from other working folders. Which corpus it was
// is told by its manifest; its names stay as they were given, since they are part of what a run is.
Result<void> make_absolute(job::Config& config) {
  config.run.dir = job::run_dir(config).string();
  const std::pair<std::string*, const char*> paths[] = {{&config.run.dir, "run.dir"},
                                                        {&config.checkpoint.dir, "checkpoint.dir"},
                                                        {&config.data.prepared, "data.prepared"}};
  for (const auto& [path, key] : paths) {
    if (path->empty()) continue;
    TESON_TRY(*path, absolute_path(*path, key));
  }
  return {};
}

// Prepares the corpus and a Python model in the open folder, and records there what follows.
Result<void> prepare_data(job::Config& config, const Pretrained& pretrained,
                          const job::RunPaths& paths, const std::stop_token& stop) {
  std::optional<data::PreparedCorpus> corpus;
  if (job::has_corpus(config)) {
    TESON_TRY(auto ready, prepare_corpus(config, pretrained, false, stop));
    console::tell(ready.report);
    corpus = std::move(ready.corpus);
  } else {
    console::tell(fmt::format("batches: from {}\n", job::batch_source(config)));
  }
  TESON_TRY_VOID(keep_pretrained(config, pretrained, stop));
  if (corpus) {
    if (!job::has_begun(paths)) TESON_TRY_VOID(choose_packing(config, *corpus, stop));
    TESON_TRY(const auto fitted, fit_job_to_corpus(config, *corpus));
    console::tell(fitted);
  }
  TESON_TRY_VOID(prepare_python_model(config, corpus ? &*corpus : nullptr, stop));
  if (!corpus && config.data.dataset_size) {
    TESON_TRY(const auto length, fit_steps_to_epochs(config, *config.data.dataset_size));
    console::tell(length);
  }
  return write_file_atomic(paths.config(), job::to_toml(config));
}

// How many steps train.epochs is follows from the corpus. Until that is prepared, the run counts as
// unfinished and as long enough for any fault, unless an earlier session has found the number.
void presume_steps(job::Config& config, bool start_anew) {
  if (!config.train.epochs) return;
  const auto before = resumed_config(config, start_anew);
  const bool is_known = before && before->train.epochs == config.train.epochs;
  config.train.steps = is_known ? before->train.steps : steps_unknown;
}

// Outside the run's folder they are not moved aside with it, and would be resumed from.
Result<void> refuse_old_checkpoints(const job::Config& config) {
  if (config.checkpoint.dir.empty() || !has_checkpoint(config)) return {};
  return fail(ErrorKind::invalid,
              fmt::format("--start-anew does not move the checkpoints in '{}' (checkpoint.dir): "
                          "move them away, or name another folder",
                          config.checkpoint.dir));
}

// A run may be given another length, and its learning rate may follow that.
void tell_other_length(const job::Config& before, const job::Config& config) {
  if (before.train.steps == config.train.steps || before.train.steps == steps_unknown) return;
  console::tell(fmt::format("length: {} steps instead of {}{}\n", config.train.steps,
                            before.train.steps,
                            job::steps_move_the_rate(config)
                                ? "; from here on the learning rate is that of a run of this length"
                                : ""));
}

// The pod that this one takes the place of may live on for a while, on a machine that the cluster
// does not reach.
Result<job::RunFolder> open_folder(const job::Config& config, const job::RunFolderOptions& options,
                                   const std::stop_token& stop) {
  while (true) {
    auto folder = job::RunFolder::open(config.run.dir, config, options);
    if (folder || folder.error().kind != ErrorKind::overloaded ||
        std::getenv(pods_job_variable) == nullptr)
      return folder;
    if (stop.stop_requested()) return fail(ErrorKind::aborted, "asked to stop");
    std::this_thread::sleep_for(1s);
  }
}

// Does what --start-anew and --rewind need before the run's folder is opened.
Result<job::RunFolderOptions> choose_start(const job::Config& config, const SessionOptions& options,
                                           const std::stop_token& stop) {
  if (options.start_anew) TESON_TRY_VOID(refuse_old_checkpoints(config));
  job::RunFolderOptions folder_options;
  folder_options.start_anew = options.start_anew;
  if (const char* secret = std::getenv(secret_variable)) folder_options.secret = secret;
  if (!options.rewind && !options.start_anew) TESON_TRY_VOID(refuse_unfinished_rewind(config));
  if (!options.rewind) return folder_options;
  const auto rewound = rewind_run(config, *options.rewind, folder_options, stop);
  if (!rewound) return fail(rewound.error().in("--rewind"));
  return folder_options;
}

// Before the run's folder changes. The length of train.epochs is only known later.
Result<void> check_profile(const job::Config& config, const SessionOptions& options) {
  if (options.profile && !config.train.epochs)
    TESON_TRY_VOID(steps_to_profile(*options.profile, 0, config.train.steps));
  return {};
}

// A requeued job repeats its command line, so steps that are over are no error.
Result<std::optional<job::StepRange>> choose_profile(const job::Config& config,
                                                     const SessionOptions& options) {
  if (!options.profile) return std::nullopt;
  const std::int64_t done = newest_checkpoint_step(config);
  TESON_TRY(const auto steps, steps_to_profile(*options.profile, done, config.train.steps));
  if (!steps)
    console::tell(
        fmt::format("teson: nothing is profiled, since the run is already at step {}\n", done));
  return steps;
}

struct Sizing {
  SizeCheck check_size;
  ChooseBuckets choose_buckets;
};

// Automatic buckets stay when the job is resized, but must not be why --min-nodes is refused.
Result<Sizing> prepare_sizing(const job::Config& config, const HostsWanted& hosts,
                              const GpuCheck& check, const std::stop_token& stop) {
  TESON_TRY(const auto buckets, automatic_buckets(config, hosts.count, check, stop));
  Sizing sizing{size_check(buckets.planned.applied_to(config), hosts, check, stop), buckets.choose};
  if (check_min_nodes(config, hosts, sizing.check_size)) return sizing;
  sizing = {size_check(config, hosts, check, stop), {}};
  TESON_TRY_VOID(check_min_nodes(config, hosts, sizing.check_size));
  return sizing;
}

void tell_run(const job::Config& config) {
  const job::ClusterSection& cluster = config.cluster;
  console::tell(
      fmt::format("run:    '{}', {} replica{}{}\n", config.run.dir, cluster.replicas,
                  cluster.replicas == 1 ? "" : "s",
                  cluster.workers_per_lane() > 1 ? " of " + job::replica_text(cluster) : ""));
}

// --time counts from `began`. Sets `wants_requeue` if the run is to go on in another allocation.
Result<ExitStatus> train(job::Config config, const SessionOptions& options, SignalTarget& target,
                         Instant began, bool& wants_requeue) {
  TESON_TRY(const auto faults, job::parse_faults(options.faults));
  TESON_TRY(HostsWanted hosts, choose_hosts(options, config));
  TESON_TRY_VOID(job::check_faults(faults, config));
  TESON_TRY_VOID(check_min_nodes(config, hosts));
  TESON_TRY_VOID(check_profile(config, options));
  hosts.start_anew |= options.start_anew;
  hosts.job_mark = fmt::format("{:016x}", entropy64());
  if (job::is_built_in(config)) TESON_TRY_VOID(torch_library_path(program_folder()));
  TESON_TRY_VOID(check_open_files(config.cluster.workers(), 0));
  TESON_TRY_VOID(make_absolute(config));
  const std::stop_token stop = target.preparation.get_token();
  if (options.dry_run) return print_dry_run(hosts, config, options, stop);
  TESON_TRY(auto pretrained,
            find_pretrained(config, Needs::weights, options.start_anew, stop, is_for_slurm(hosts)));
  keep_arithmetic(config, options.start_anew);
  TESON_TRY_VOID(keep_python_choices(config, resumed_config(config, options.start_anew)));
  TESON_TRY(const auto folder_options, choose_start(config, options, stop));
  GpuCheck check{.is_resumed = resumed_config(config, options.start_anew).has_value()};
  if (pretrained.tokenizer) check.vocabulary = pretrained.tokenizer->vocabulary_size();
  if (is_for_slurm(hosts)) {
    TESON_TRY(const auto status,
              train_by_slurm(hosts, config, options, folder_options, check, pretrained, stop));
    if (status) return *status;
  }
  TESON_TRY_VOID(fit_hardware(config, hosts, check));
  const auto before = job::load_config(job::RunPaths{config.run.dir}.config());
  TESON_TRY(auto folder, open_folder(config, folder_options, stop));
  TESON_TRY_VOID(refuse_checkpoints_of_another_run(config));

  const std::filesystem::path prepared = job::prepared_dir(config);
  TESON_TRY_VOID(prepare_data(config, std::exchange(pretrained, {}), folder.paths(), stop));
  TESON_TRY_VOID(fit_python_model(config, hosts.count, check, stop));
  TESON_TRY(const Sizing sizing, prepare_sizing(config, hosts, check, stop));
  TESON_TRY_VOID(write_file_atomic(folder.paths().config(), job::to_toml(config)));
  TESON_TRY_VOID(job::check_faults(faults, config));
  tell_run(config);

  if (before && folder.existed()) tell_other_length(*before, config);
  TESON_TRY(auto journal, RunJournal::open(folder.paths(), config, faults));
  TESON_TRY_VOID(check_checkpoints(config, *journal, stop));
  TESON_TRY(const auto profiled, choose_profile(config, options));
  if (const auto summary = finished_before(config, folder)) {
    tell_finished(config, folder.paths(), *summary, faults);
    return ExitStatus::done;
  }

  journal->started(!folder.existed() ? "new" : has_checkpoint(config) ? "resumed" : "repeated");
  for (const auto& warning : preflight_warnings(config))
    journal->warning(warning);
  job::RunEnd end;
  bool time_is_over = false;
  {
    const auto scheduler = hosts.from_here ? salloc_scheduler(hosts.job_mark, hosts.slurm_options)
                                           : current_scheduler(folder.paths());
    Controller controller(config, folder, prepared, faults, hosts, *journal, target.queue,
                          journal->committed_before(), scheduler.get());
    target.controller = &controller;
    controller.check_sizes_with(sizing.check_size);
    controller.choose_buckets_with(sizing.choose_buckets);
    if (profiled) controller.profile(*profiled);
    if (options.time) controller.end_after(began + *options.time);
    end = controller.run();
    time_is_over = controller.time_is_over();
    wants_requeue = controller.wants_requeue();
    target.controller = nullptr;
  }
  return finish_session(config, folder.paths(), *journal, end, time_is_over);
}

// With --from-here there is no batch script to requeue the job, so this process does.
Result<ExitStatus> train_through_requeues(const job::Config& config, SessionOptions options,
                                          SignalTarget& target) {
  const Instant began = now();
  for (int requeues = 0;; ++requeues) {
    bool wants_requeue = false;
    auto ended = train(config, options, target, began, wants_requeue);
    if (!options.hosts.from_here || !wants_requeue || ended != ExitStatus::interrupted ||
        target.preparation.stop_requested() || requeues == requeues_max)
      return ended;
    target.queue.clear();  // what is left there refers to the last controller
    console::tell("teson: asking SLURM for a new allocation\n");
    // Until the run has begun, the nodes may still offer an earlier one.
    const bool was_anew = std::exchange(options.start_anew, false) || options.hosts.start_anew;
    options.hosts.start_anew = was_anew && !job::has_begun({job::run_dir(config)});
    options.rewind.reset();
  }
}

std::uintmax_t bytes_of(const std::filesystem::path& file) {
  std::error_code code;
  return std::filesystem::file_size(file, code);
}

// A job whose time runs out before its first step would do the same after every requeue.
Result<void> refuse_short_time_limit(const job::RunPaths& paths) {
  const auto scheduler = current_scheduler(paths);
  if (!scheduler || scheduler->renewal() != Scheduler::Renewal::requeue) return {};
  if (!scheduler->is_at_time_limit()) return {};
  return fail(
      ErrorKind::invalid,
      fmt::format("the job's time limit leaves no time for a step, since up to {:g} s of it "
                  "are kept for the last checkpoint; raise it (--sbatch=--time=…)",
                  to_seconds(scheduler->notice() + 1min)));
}

}  // namespace

Result<ExitStatus> run_session(job::Config config, const SessionOptions& options) {
  TESON_TRY(const auto tls, net::Tls::from_environment());
  if (tls && options.pods && !options.hosts.encrypt) {
    return fail(
        ErrorKind::invalid,
        "pods do not get the files of TESON_TLS_*; give --encrypt, for TLS with the run's secret");
  }
  presume_steps(config, options.start_anew);
  SignalTarget target;
  const Signals signals([&target](int signal) {
    if (signal != SIGUSR1 && signal != SIGUSR2) target.preparation.request_stop();
    target.queue.post([&target, signal] {
      if (target.controller != nullptr) target.controller->on_signal(signal);
    });
  });
  const job::RunPaths paths{job::run_dir(config)};
  const auto recorded_bytes = bytes_of(paths.metrics());
  auto ended = options.pods ? train_by_kubernetes(config, options, target.preparation.get_token())
                            : train_through_requeues(config, options, target);
  // A signal before the workers run.
  if (!ended && ended.error().kind == ErrorKind::aborted) ended = ExitStatus::interrupted;
  const auto bytes = bytes_of(paths.metrics());
  if (ended == ExitStatus::interrupted && target.preparation.stop_requested() &&
      (bytes == recorded_bytes || bytes == 0))
    TESON_TRY_VOID(refuse_short_time_limit(paths));
  return ended;
}

}  // namespace teson::cluster
