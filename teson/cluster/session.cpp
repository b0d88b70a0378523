#include "teson/cluster/session.h"

#include <algorithm>
#include <chrono>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <optional>
#include <stop_token>
#include <thread>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/clock.h"
#include "teson/base/enum_name.h"
#include "teson/base/file.h"
#include "teson/base/parse_number.h"
#include "teson/cluster/assign_gpus.h"
#include "teson/cluster/choose_device.h"
#include "teson/cluster/control/bad_hosts.h"
#include "teson/cluster/control/controller.h"
#include "teson/cluster/control/stop_budget.h"
#include "teson/cluster/event_queue.h"
#include "teson/cluster/gpu_preflight.h"
#include "teson/cluster/installed_torch.h"
#include "teson/cluster/launchers/kubernetes.h"
#include "teson/cluster/launchers/scheduler.h"
#include "teson/cluster/launchers/slurm.h"
#include "teson/cluster/limits.h"
#include "teson/cluster/preflight.h"
#include "teson/cluster/prepare_corpus.h"
#include "teson/cluster/python_model.h"
#include "teson/cluster/python_plan.h"
#include "teson/cluster/resume.h"
#include "teson/cluster/signals.h"
#include "teson/cluster/telemetry/run_journal.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/job/inject.h"
#include "teson/job/python_batches.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"
#include "teson/net/address.h"
#include "teson/net/certificates.h"
#include "teson/report/page.h"

namespace teson::cluster {
namespace {

using namespace std::chrono_literals;

constexpr std::size_t path_bytes_max = 1024;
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
    TESON_TRY(const auto fitted, fit_job_to_corpus(config, *corpus));
    console::tell(fitted);
  } else {
    console::tell(fmt::format("batches: from {}\n", job::batch_source(config)));
  }
  TESON_TRY_VOID(keep_pretrained(config, pretrained));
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

// A run keeps the engine, the device and the type of numbers that it began with, since others round
// in another way.
void keep_arithmetic(job::Config& config, bool start_anew) {
  auto& train = config.train;
  const auto before = resumed_config(config, start_anew);
  const char* const pod_gpus = std::getenv(pod_gpus_variable);
  train.device = presumed_device(
      config, before, pod_gpus != nullptr && parse_number<int>(pod_gpus).value_or(0) > 0);
  if (before && train.compute == job::Compute::automatic) train.compute = before->train.compute;
  choose_engine(config, before);
}

// Settles what depends on the hardware, and refuses a job that does not fit its memory. A Python
// model is checked later, against the capacity that this leaves in `check`.
Result<void> fit_hardware(job::Config& config, HostsWanted& hosts, GpuCheck& check) {
  const bool device_was_open = config.train.device == job::DeviceKind::automatic;
  TESON_TRY(const std::string gpus, choose_device(config, hosts.count > 0));
  if (device_was_open) choose_engine(config, std::nullopt);
  const bool on_gpu = config.train.device == job::DeviceKind::cuda;
  hosts.keeps_compute = config.train.compute == job::Compute::automatic;
  config.train.compute = job::choose_compute(config.train.compute, on_gpu);
  if (!on_gpu && device_was_open && !has_gpu_driver() && (!hosts.names.empty() || hosts.from_here))
    console::tell(
        "training on CPUs, since this host has no GPU; --gpus-per-node uses the nodes'\n");
  if (!on_gpu) return fit_memory(config, hosts.count);
  // Outside an allocation, other hosts may have more GPUs than this one.
  const bool trains_here =
      hosts.count == 0 || slurm_nodes() > 0 || std::getenv(pods_job_variable) != nullptr;
  const int nodes = std::max(hosts.count, 1);
  const int per_node = (config.cluster.replicas * config.cluster.shards + nodes - 1) / nodes;
  if (hosts.count == 0 && hosts.gpus_per_node > 0 &&
      gpus.find(fmt::format("GPU {}: ", hosts.gpus_per_node - 1)) == std::string::npos) {
    return fail(ErrorKind::invalid,
                fmt::format("expected {} GPUs (--gpus-per-node), but found fewer:\n{}",
                            hosts.gpus_per_node, gpus));
  }
  if (!hosts.from_here) check.capacity = gpu_bytes_per_worker(gpus, trains_here ? per_node : 1);
  TESON_TRY(const std::string notes, fit_gpu_memory(config, check));
  console::tell(notes);
  return {};
}

// Checks the memory of a job whose hardware and train.recompute are settled at another size.
SizeCheck size_check(const job::Config& config, const HostsWanted& hosts, GpuCheck check,
                     const std::stop_token& stop) {
  check.is_resumed = true;
  const auto fits = [=](int replicas, int survivors, int nodes) -> Result<void> {
    job::Config tried = config;
    tried.cluster.replicas = replicas;
    tried.cluster.min_replicas = survivors;
    HostsWanted others = hosts;
    others.count = nodes;
    GpuCheck again = check;
    TESON_TRY_VOID(fit_hardware(tried, others, again));
    TESON_TRY_VOID(fit_python_model(tried, nodes, again, stop));
    if (tried.checkpoint.interval == config.checkpoint.interval) return {};
    return fail(ErrorKind::invalid, "a worker would have no memory left for timed checkpoints");
  };
  const bool on_gpu = config.train.device == job::DeviceKind::cuda;
  return [=, fewest = config.cluster.min_replicas](const SizeChange& change) -> Result<void> {
    auto fitted = fits(change.to, fewest, change.nodes);
    // In the first step, those who stay take over lanes from all over the lane tree.
    if (fitted && on_gpu && change.to > 1 && change.to < change.from)
      fitted =
          fits(change.from, change.to, (change.nodes * change.from + change.to - 1) / change.to);
    if (fitted) return {};
    return fail(
        fitted.error().in(fmt::format("with {} replica{}", change.to, change.to == 1 ? "" : "s")));
  };
}

Result<void> check_min_nodes(const job::Config& config, const HostsWanted& hosts,
                             const SizeCheck& check = {}) {
  if (hosts.count_min == 0 || hosts.count_min == hosts.count) return {};
  const int replicas =
      Scaling(config, hosts.count, hosts.gpus_per_node).first_replicas(hosts.count_min);
  auto valid = check_scalable(config);
  if (valid && replicas < config.cluster.min_replicas) {
    valid = fail(ErrorKind::invalid,
                 fmt::format("these have room for {} replicas, and cluster.min_replicas is {}",
                             replicas, config.cluster.min_replicas));
  }
  if (valid && check) valid = check({0, replicas, hosts.count_min});
  return valid ? valid : fail(valid.error().in(fmt::format("--min-nodes {}", hosts.count_min)));
}

// This settles nothing, since the job checks again on the GPUs that it is given.
Result<void> check_before_submitting(job::Config config, const GpuCheck& check,
                                     const std::stop_token& stop) {
  config.train.compute = job::choose_compute(config.train.compute, /*on_gpu=*/true);
  const auto fitted = job::is_python_model(config) ? check_python_submission(config, check, stop)
                                                   : fit_gpu_memory(config, check);
  if (stop.stop_requested()) return fail(ErrorKind::aborted, "asked to stop");
  if (!fitted) return fail(fitted.error());
  return {};
}

// Whether SLURM is to run it: on machines that nobody has named, from outside of a job.
bool is_for_slurm(const HostsWanted& hosts) {
  return hosts.count > 0 && hosts.names.empty() && hosts.listen.empty() && !hosts.from_here &&
         slurm_nodes() == 0 && can_submit_to_slurm();
}

// GPUs that were asked for are always used. Those that an allocation merely has are used by a job
// that can, and then never lower its replicas.
Result<void> use_gpus(job::Config& config, HostsWanted& hosts, const SessionOptions& options) {
  const bool is_asked = hosts.gpus_per_node > 0;
  const int gpus = is_asked              ? hosts.gpus_per_node
                   : hosts.names.empty() ? slurm_gpus(hosts.count > 0)
                                         : 0;
  const bool is_open = config.train.device == job::DeviceKind::automatic;
  if (gpus == 0 || (!is_asked && is_open && defaults_to_cpus(config))) return {};
  job::Config wanted = config;
  const auto before = resumed_config(config, options.start_anew);
  if (before && is_open && before->train.device != job::DeviceKind::cuda)
    wanted.train.device = job::DeviceKind::cpu;
  const int nodes = std::max(hosts.count, 1);
  const bool has_more = config.cluster.replicas * config.cluster.shards > nodes * gpus;
  auto assigned =
      assign_gpus(wanted, {nodes, gpus, options.keeps_replicas || (!is_asked && has_more)});
  if (!assigned && is_asked) return fail(assigned.error());
  if (!assigned) {
    if (wanted.train.device == job::DeviceKind::cpu) return {};
    console::tell(
        fmt::format("not one worker for each of the job's GPUs: {}\n", assigned.error().message));
    wanted.train.device = job::DeviceKind::cuda;
    if (job::parse_config(job::to_toml(wanted), "")) config = wanted;
    return {};
  }
  if (assigned->cluster.replicas != config.cluster.replicas) {
    console::tell(fmt::format("cluster.replicas = {}, for one worker on each of {} GPUs\n",
                              assigned->cluster.replicas, nodes * gpus));
  }
  config = std::move(*assigned);
  hosts.gpus_per_node = gpus;
  return {};
}

// All nodes of the SLURM job that this is a part of, where no others are named; and as many
// replicas as hosts, if there would be fewer workers than that.
Result<HostsWanted> choose_hosts(const SessionOptions& options, job::Config& config) {
  HostsWanted hosts = options.hosts;
  if (hosts.count == 0) hosts.count = static_cast<int>(hosts.names.size());
  if (hosts.count == 0 && slurm_nodes() > 1) hosts.count = slurm_nodes();
  if (hosts.count == 0 &&
      (hosts.spares > 0 || !hosts.listen.empty() || hosts.from_here || hosts.encrypt)) {
    return fail(ErrorKind::invalid,
                "--spares, --listen, --from-here and --encrypt go with --nodes or --hosts, which "
                "say on how many machines");
  }
  const auto lighthouse = net::Address::parse(config.cluster.lighthouse);
  if (hosts.encrypt && lighthouse && !lighthouse->encrypted()) {
    return fail(ErrorKind::invalid,
                fmt::format("--encrypt: cluster.lighthouse = '{}' is not encrypted; expected "
                            "tls:HOST:PORT",
                            config.cluster.lighthouse));
  }
  TESON_TRY_VOID(check_hosts(hosts));
  TESON_TRY_VOID(use_gpus(config, hosts, options));
  if (!hosts.slurm_options.empty() && !hosts.from_here && !is_for_slurm(hosts)) {
    return fail(ErrorKind::invalid,
                "--sbatch: this command submits no SLURM job; that takes --nodes, on a host that "
                "has sbatch and is outside an allocation");
  }
  auto& wanted = config.cluster;
  if (wanted.replicas * wanted.shards < hosts.count) {
    wanted.replicas = (hosts.count + wanted.shards - 1) / wanted.shards;
    console::tell(fmt::format("cluster.replicas = {}, so that each of {} machines has work\n",
                              wanted.replicas, hosts.count));
    // With so many other values may not fit.
    TESON_TRY_VOID(job::parse_config(job::to_toml(config), "the configuration"));
  }
  return hosts;
}

// Outside the run's folder they are not moved aside with it, and would be resumed from.
Result<void> refuse_old_checkpoints(const job::Config& config) {
  if (config.checkpoint.dir.empty() || !has_checkpoint(config)) return {};
  return fail(ErrorKind::invalid,
              fmt::format("--start-anew does not move the checkpoints in '{}' (checkpoint.dir): "
                          "move them away, or name another folder",
                          config.checkpoint.dir));
}

// What a run that has nothing left to do came to; unset where there is something to do.
std::optional<job::Summary> finished_before(const job::Config& config,
                                            const job::RunFolder& folder) {
  if (!folder.existed()) return std::nullopt;
  const auto summary = job::read_summary(folder.paths().summary());
  if (!summary || summary->status != "completed" || summary->steps < config.train.steps)
    return std::nullopt;
  // Without its last checkpoint there is something to do.
  if (!has_checkpoint(config, summary->steps)) return std::nullopt;
  return *summary;
}

void tell_error(const Error& error) {
  console::tell(fmt::format("teson: {}\n", error.message));
}

// A few lines of what the model has learnt.
void show_sample(const job::Config& config, const job::RunPaths& paths) {
  if (config.train.generate_tokens == 0) return;
  fmt::print("\nthe model continues \"{}\":\n\n", console::printable(config.train.generate_prompt));
  std::fflush(stdout);
  const auto ended =
      worker_command({"generate", job::checkpoint_dir(config).string(),
                      config.train.generate_prompt, fmt::format("{}", config.train.generate_tokens),
                      "0.8", "0.95", "0", "1", "text", config.data.prepared})
          .and_then(run_child);
  if (!ended) tell_error(ended.error());
  fmt::print("\nmore of it: {} generate {} --prompt \"…\"\n", (program_folder() / "teson").string(),
             paths.dir.string());
}

// The page is a help to look at the run, and no part of it.
void make_report(const job::RunPaths& paths) {
  const auto written = report::make_page({paths.dir}).and_then([&](const std::string& page) {
    return write_file_atomic(paths.report(), page);
  });
  if (!written) return tell_error(written.error().in("the report"));
  fmt::print("\nreport: {}\n", paths.report().string());
  std::fflush(stdout);
}

void tell_finished(const job::Summary& summary, const std::vector<std::string>& unfired) {
  console::tell(fmt::format(
      "this run has done its {} steps. To train on, give more: --steps {}. To begin from nothing: "
      "--start-anew\n",
      summary.steps, 2 * summary.steps));
  if (!unfired.empty()) console::tell(fmt::format("teson: {}\n", job::unfired_text(unfired)));
  fmt::print("{}", job::format_summary(summary));
  std::fflush(stdout);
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

// Options of this command that the one in the job needs too.
std::vector<std::string> words_for_job(const SessionOptions& options, const job::Config& config) {
  std::vector<std::string> words;
  if (const int gpus = options.hosts.gpus_per_node; gpus > 0)
    words.insert(words.end(), {"--gpus-per-node", std::to_string(gpus)});
  if (const int nodes = options.hosts.count_min; nodes > 0)
    words.insert(words.end(), {"--min-nodes", std::to_string(nodes)});
  if (options.keeps_replicas)
    words.insert(words.end(),
                 {"--set", fmt::format("cluster.replicas={}", config.cluster.replicas)});
  if (!options.hosts.interface.empty())
    words.insert(words.end(), {"--interface", options.hosts.interface});
  for (const std::string& fault : options.faults)
    words.insert(words.end(), {"--inject", fault});
  if (options.hosts.encrypt) words.emplace_back("--encrypt");
  words.insert(words.end(), {"--health", std::string(enum_name(options.hosts.health))});
  if (options.time) words.insert(words.end(), {"--time", fmt::format("{}ms", *options.time / 1ms)});
  return words;
}

BatchJob batch_job_of(const HostsWanted& hosts, const job::Config& config,
                      const SessionOptions& options) {
  const job::RunPaths paths{config.run.dir};
  const bool remembers = !options.start_anew && hosts.health == HealthMode::act;
  return batch_job(paths,
                   {.name = config.run.name,
                    .nodes = hosts.count,
                    .nodes_min = hosts.count_min,
                    .spares = hosts.spares,
                    .gpus_per_node = hosts.gpus_per_node,
                    .options = hosts.slurm_options,
                    .excluded = remembers ? BadHosts(paths).names() : std::set<std::string>(),
                    .grace = expected_grace(config),
                    .words = words_for_job(options, config)});
}

// Downloads nothing and writes nothing, so the shape of a base model is not known.
Result<ExitStatus> print_dry_run(const HostsWanted& hosts, const job::Config& config,
                                 const SessionOptions& options, const std::stop_token& stop) {
  if (config.train.device == job::DeviceKind::cuda && config.train.init_from.empty())
    TESON_TRY_VOID(check_before_submitting(config, {}, stop));
  if (is_for_slurm(hosts)) {
    const BatchJob job = batch_job_of(hosts, config, options);
    TESON_TRY_VOID(check_batch_job(job));
    fmt::print("{} <<'END'\n{}END\n", shell_command(job.command), job.script);
    return ExitStatus::done;
  }
  fmt::print("# {} replicas of {} workers on {}\n", config.cluster.replicas, config.cluster.shards,
             hosts.count > 0 ? fmt::format("{} nodes", hosts.count) : "this host");
  if (hosts.count == 0) return ExitStatus::done;
  TESON_TRY_VOID(listen_address(hosts));
  const job::RunPaths paths{config.run.dir};
  for (const AgentCommand& command :
       agent_commands(hosts, paths, config.run.name, "", program_folder(), BadHosts(paths).names()))
    fmt::print("{}\n", shell_command(command.words));
  return ExitStatus::done;
}

// The same command attaches to a job that goes on. Nothing: there is nothing left to do.
Result<std::optional<ExitStatus>> train_by_slurm(
    const HostsWanted& hosts, const job::Config& config, const SessionOptions& options,
    const job::RunFolderOptions& folder_options, const GpuCheck& check,
    const Pretrained& pretrained, const std::stop_token& stop) {
  const job::RunPaths paths{config.run.dir};
  TESON_TRY(auto job, SlurmJob::find(paths));
  if (job && options.start_anew) {
    return fail(ErrorKind::invalid,
                fmt::format("--start-anew: SLURM job {} of this run goes on; end "
                            "it first (scancel {})",
                            job->id(), job->id()));
  }
  if (!job) {
    if (config.train.device == job::DeviceKind::cuda)
      TESON_TRY_VOID(check_before_submitting(config, check, stop));
    {
      // Mistakes in the folder and the data are found here, before any GPU waits.
      TESON_TRY(const auto folder, job::RunFolder::open(paths.dir, config, folder_options));
      if (finished_before(config, folder)) return std::nullopt;
      TESON_TRY_VOID(check_batch_job(batch_job_of(hosts, config, options)));
      if (job::Config fitted = config; job::has_corpus(config)) {
        TESON_TRY(const auto ready, prepare_corpus(config, pretrained, false, stop));
        TESON_TRY_VOID(fit_job_to_corpus(fitted, ready.corpus));
      }
    }
    TESON_TRY(job, SlurmJob::submit(paths, batch_job_of(hosts, config, options)));
  }
  console::tell(
      fmt::format("run:    '{}', SLURM job {}. Ctrl-C leaves it alone; the same command shows it "
                  "again, scancel {} ends it\n",
                  paths.dir.string(), job->id(), job->id()));
  if (const auto followed = job->follow(stop); !followed) return ExitStatus::interrupted;
  TESON_TRY(const auto summary, job::read_summary(paths.summary()));
  const bool in_time = options.time && summary.status == job::to_string(job::EndKind::stopped);
  return in_time || summary.status == job::to_string(job::EndKind::completed) ? ExitStatus::done
                                                                              : ExitStatus::failed;
}

Result<KubernetesObjects> checked_objects(const job::Config& config, const PodsWanted& pods,
                                          const std::stop_token& stop) {
  const bool on_gpu = config.train.device == job::DeviceKind::cuda;
  // Only the pods can read the shape of a base model.
  if (on_gpu && config.train.init_from.empty())
    TESON_TRY_VOID(check_before_submitting(config, {}, stop));
  return kubernetes_objects(config, pods);
}

// The run's folder is in the cluster, so that all is found out there but what the configuration
// itself says.
Result<ExitStatus> train_by_kubernetes(job::Config config, const SessionOptions& options,
                                       const std::stop_token& stop) {
  TESON_TRY(const auto faults, job::parse_faults(options.faults));
  PodsWanted pods = *options.pods;
  pods.gpus_per_node = options.hosts.gpus_per_node;
  if (const int gpus = gpus_of(pods); pods.gpus_per_node > 0) {
    TESON_TRY(config, assign_gpus(config, {std::max(options.hosts.count, 1), gpus,
                                           options.keeps_replicas}));
  } else if (gpus == 0 && config.train.device == job::DeviceKind::cuda) {
    console::tell(
        "teson: train.device is \"cuda\", but the pods request no GPUs (--gpus-per-node)\n");
  }
  TESON_TRY_VOID(job::check_faults(faults, config));
  // Only the first pod sees whether the run has begun, so it settles "auto".
  job::Config presumed = config;
  presumed.train.device = presumed_device(config, std::nullopt, gpus_of(pods) > 0);
  if (presumed.train.device == job::DeviceKind::automatic)
    presumed.train.device = job::DeviceKind::cpu;
  pods.grace = expected_grace(presumed);
  pods.nodes = options.hosts.count;
  pods.spares = options.hosts.spares;
  pods.encrypt = options.hosts.encrypt;
  pods.words = words_for_job(options, config);
  if (options.rewind) {
    const auto step = options.rewind->step;
    pods.words.insert(pods.words.end(), {"--rewind", step ? std::to_string(*step) : "latest"});
  }
  if (options.start_anew) {
    return fail(ErrorKind::invalid,
                "--start-anew: each new life of the run's first pod would start anew; name another "
                "folder instead (--run-dir)");
  }
  if (options.dry_run) {
    TESON_TRY(const auto objects, checked_objects(config, pods, stop));
    fmt::print("{}---\n{}---\n{}", objects.common, objects.rights, objects.job);
    return ExitStatus::done;
  }
  TESON_TRY(auto job, KubernetesJob::find(kubernetes_name(config.run.name)));
  if (job && options.rewind)
    console::tell("teson: --rewind does not change a Job that is running; delete the Job first\n");
  if (!job) {
    TESON_TRY(const auto objects, checked_objects(config, pods, stop));
    TESON_TRY(job, KubernetesJob::submit(kubernetes_name(config.run.name), objects));
  }
  console::tell(
      fmt::format("run:    Kubernetes Job '{}'. Ctrl-C leaves it alone; the same command shows it "
                  "again, kubectl delete job {} ends it\n",
                  job->name(), job->name()));
  TESON_TRY_VOID(job->follow(stop));
  return ExitStatus::done;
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

Result<ExitStatus> finish_session(const job::Config& config, const job::RunPaths& paths,
                                  RunJournal& journal, const job::RunEnd& end, bool time_is_over) {
  job::Summary summary;
  const auto written = journal.finish(end, summary);
  fmt::print("{}", job::format_summary(summary));
  std::fflush(stdout);
  if (end.kind == job::EndKind::completed) show_sample(config, paths);
  make_report(paths);
  if (end.kind == job::EndKind::failed) {
    if (!written) tell_error(written.error());
    return fail(end.users_mistake ? ErrorKind::invalid : ErrorKind::failed, end.reason);
  }
  TESON_TRY_VOID(written);
  if (end.kind == job::EndKind::stopped && !time_is_over) return ExitStatus::interrupted;
  return ExitStatus::done;
}

Result<ExitStatus> train(job::Config config, const SessionOptions& options, SignalTarget& target) {
  const Instant began = now();
  TESON_TRY(const auto faults, job::parse_faults(options.faults));
  TESON_TRY(HostsWanted hosts, choose_hosts(options, config));
  TESON_TRY_VOID(job::check_faults(faults, config));
  TESON_TRY_VOID(check_min_nodes(config, hosts));
  hosts.start_anew = options.start_anew;
  if (config.model.module.empty()) TESON_TRY_VOID(torch_library_path(program_folder()));
  TESON_TRY_VOID(check_open_files(config.cluster.replicas * config.cluster.shards, 0));
  TESON_TRY_VOID(make_absolute(config));
  const std::stop_token stop = target.preparation.get_token();
  if (options.dry_run) return print_dry_run(hosts, config, options, stop);
  TESON_TRY(auto pretrained, find_pretrained(config, Needs::weights, options.start_anew, stop));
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
  const SizeCheck sizes = size_check(config, hosts, check, stop);
  TESON_TRY_VOID(check_min_nodes(config, hosts, sizes));
  TESON_TRY_VOID(write_file_atomic(folder.paths().config(), job::to_toml(config)));
  TESON_TRY_VOID(job::check_faults(faults, config));
  console::tell(fmt::format("run:    '{}', {} replica{}\n", config.run.dir, config.cluster.replicas,
                            config.cluster.replicas == 1 ? "" : "s"));

  if (before && folder.existed()) tell_other_length(*before, config);
  TESON_TRY(auto journal, RunJournal::open(folder.paths(), config, faults));
  TESON_TRY_VOID(check_checkpoints(config, *journal, stop));
  if (const auto summary = finished_before(config, folder)) {
    tell_finished(*summary, job::unfired(folder.paths().faults(), faults));
    show_sample(config, folder.paths());
    return ExitStatus::done;
  }

  journal->started(!folder.existed() ? "new" : has_checkpoint(config) ? "resumed" : "repeated");
  for (const auto& warning : preflight_warnings(config))
    journal->warning(warning);
  job::RunEnd end;
  bool time_is_over = false;
  {
    const auto scheduler = current_scheduler(folder.paths());
    Controller controller(config, folder, prepared, faults, hosts, *journal, target.queue,
                          journal->committed_before(), scheduler.get());
    target.controller = &controller;
    controller.check_sizes_with(sizes);
    if (options.time) controller.end_after(began + *options.time);
    end = controller.run();
    time_is_over = controller.time_is_over();
    target.controller = nullptr;
  }
  return finish_session(config, folder.paths(), *journal, end, time_is_over);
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
                            : train(std::move(config), options, target);
  // A signal before the workers run.
  if (!ended && ended.error().kind == ErrorKind::aborted) ended = ExitStatus::interrupted;
  const auto bytes = bytes_of(paths.metrics());
  if (ended == ExitStatus::interrupted && target.preparation.stop_requested() &&
      (bytes == recorded_bytes || bytes == 0))
    TESON_TRY_VOID(refuse_short_time_limit(paths));
  return ended;
}

}  // namespace teson::cluster
