#include "teson/controller/session/submit.h"

#include <chrono>
#include <filesystem>
#include <string>
#include <vector>

#include <fmt/format.h>

#include "teson/base/append.h"
#include "teson/base/contains.h"
#include "teson/base/file_exists.h"
#include "teson/base/hash.h"
#include "teson/console/output.h"
#include "teson/controller/control/bad_hosts.h"
#include "teson/controller/control/stop_budget.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/controller/session/session_end.h"
#include "teson/controller/session/unseen_data.h"
#include "teson/controller/storage/resume.h"
#include "teson/hosts/launchers/kubernetes/kubernetes.h"
#include "teson/hosts/launchers/slurm/slurm.h"
#include "teson/job/config_keys.h"
#include "teson/job/model_kind.h"
#include "teson/job/summary.h"

namespace teson::cluster {

using namespace std::chrono_literals;

void complete_pods(PodsWanted& pods, const std::vector<std::string>& variables,
                   std::uint64_t digest, bool is_printed) {
  for (const auto& [name, value] : named_variables(variables)) {
    const bool may_be_secret = contains(variables, name);
    if (!may_be_secret) digest = hash64(name + value, digest);
    pods.variables[name] = value;
    if (!may_be_secret || !is_printed) continue;
    pods.variables[name].reset();
    console::tell_message(fmt::format(
        "the value of {0} is not printed; add env.{0} to the Secret, or use --secret", name));
  }
  pods.digest = fmt::format("{:016x}", digest);
}

namespace {

BatchJob batch_job_of(const HostsWanted& hosts, const job::Config& config,
                      const SessionOptions& options) {
  const job::RunPaths paths{config.run.dir};
  SlurmRequest request = slurm_request(hosts, config.run.name);
  if (!options.start_anew && hosts.health == HealthMode::act)
    request.excluded = BadHosts(paths).names();
  request.grace = expected_grace(config);
  request.words = words_for_job(options, config);
  return batch_job(paths, request);
}

// A login node need not mount what the compute nodes do.
Result<void> prepare_ahead(const job::Config& config, const Pretrained& pretrained,
                           const std::stop_token& stop) {
  if (const auto unseen = unseen_data(config)) {
    console::tell(
        "teson: this host does not see {}. The job prepares the corpus itself, and "
        "fails if its nodes do not see that either\n",
        *unseen);
    return {};
  }
  TESON_TRY(const auto ready, prepare_corpus(config, pretrained, false, stop));
  TESON_TRY_VOID(check_corpus(config, ready.corpus));
  return {};
}

// What the pods are to run, as opposed to where.
PodsWanted with_workload(const job::Config& given, const SessionOptions& options) {
  PodsWanted pods = *options.pods;
  const auto code = script_files(given);
  if (!code) console::tell_message(code.error().message);
  pods.code = code.value_or(ScriptFiles());
  std::uint64_t digest = hash64(given.run.dir, hash64(given.checkpoint.dir));
  // Defaults are left out, so that a release with further keys can attach.
  for (const job::ConfigKey& key : job::config_keys()) {
    if (key.scope == job::KeyScope::identity && key.read(given) != key.read({}))
      digest = hash64(key.name + job::toml_value(key.read(given)), digest);
  }
  for (const auto& [path, text] : pods.code)
    digest = hash64(path + text, digest);
  complete_pods(pods, options.hosts.variables, digest, options.dry_run);
  return pods;
}

Result<KubernetesObjects> checked_objects(const job::Config& given, const SessionOptions& options,
                                          PodsWanted pods, const std::stop_token& stop) {
  using enum job::DeviceKind;
  TESON_TRY(const auto resolved, resolve_job(given, {Purpose::dry_run, options, stop}));
  const job::Config& config = resolved->config;
  if (job::is_script(config) && pods.claim.empty())
    console::tell_message(
        "without --claim, what the script saves in its working directory is lost with the pods");
  pods.gpus_per_node = options.hosts.gpus_per_node;
  if (gpus_of(pods) == 0 && config.train.device == cuda) {
    console::tell(
        "teson: train.device is \"cuda\", but the pods request no GPUs (--gpus-per-node)\n");
  }
  // The first pod settles "auto"; the grace period is that of a new run.
  job::Config presumed = config;
  const bool takes_gpus = gpus_of(pods) > 0 && job::supports(config, job::Feature::default_gpus);
  if (config.train.device == automatic) presumed.train.device = takes_gpus ? cuda : cpu;
  pods.grace = expected_grace(presumed);
  pods.nodes = options.hosts.count;
  pods.spares = options.hosts.spares;
  pods.encrypt = options.hosts.encrypt;
  pods.words = words_for_job(options, config);
  if (options.rewind) {
    const auto step = options.rewind->step;
    append(pods.words, {"--rewind", step ? std::to_string(*step) : "latest"});
  }
  return kubernetes_objects(config, pods);
}

}  // namespace

Result<ExitStatus> print_dry_run(const job::Config& given, const SessionOptions& options,
                                 const std::stop_token& stop) {
  TESON_TRY(const auto resolved, resolve_job(given, {Purpose::dry_run, options, stop}));
  const job::Config& config = resolved->config;
  const HostsWanted& hosts = resolved->hosts;
  if (is_for_slurm(hosts)) {
    const BatchJob job = batch_job_of(hosts, config, options);
    TESON_TRY_VOID(check_batch_job(job));
    fmt::print("{} <<'END'\n{}END\n", shell_command(job.command), job.script);
    return ExitStatus::done;
  }
  fmt::print("# {} replicas of {} workers on {}\n", config.cluster.replicas,
             config.cluster.workers_per_replica(),
             hosts.count > 0 ? fmt::format("{} nodes", hosts.count) : "this host");
  if (hosts.count == 0) return ExitStatus::done;
  TESON_TRY_VOID(listen_address(hosts));
  const job::RunPaths paths{config.run.dir};
  for (const AgentCommand& command :
       agent_commands(hosts, paths, config.run.name, "", program_folder(), BadHosts(paths).names()))
    fmt::print("{}\n", shell_command(command.words));
  return ExitStatus::done;
}

Result<std::optional<ExitStatus>> train_by_slurm(const job::Config& given,
                                                 const SessionOptions& options,
                                                 const std::stop_token& stop) {
  const job::RunPaths paths{std::filesystem::absolute(job::run_dir(given))};
  TESON_TRY(auto job, SlurmJob::find(paths));
  if (job && options.start_anew) {
    return fail(ErrorKind::invalid,
                "--start-anew: SLURM job {} of this run goes on; end "
                "it first ({})",
                job->id(), job->cancel_command());
  }
  TESON_TRY(const auto resolved,
            resolve_job(given, {job ? Purpose::attach : Purpose::submit, options, stop}));
  if (!job) {
    const job::Config& config = resolved->config;
    {
      // Mistakes in the folder and the data are found here, before any GPU waits.
      TESON_TRY(const auto folder,
                job::RunFolder::open(paths.dir, config, resolved->folder_options));
      TESON_TRY_VOID(checkpoint_store(config).probe());
      if (resolved->mirror) TESON_TRY_VOID(resolved->mirror->start());
      if (finished_before(config, folder)) return std::nullopt;
      TESON_TRY_VOID(check_batch_job(batch_job_of(resolved->hosts, config, options)));
      if (job::has_corpus(config))
        TESON_TRY_VOID(prepare_ahead(config, resolved->pretrained, stop));
    }
    if (resolved->mirror) resolved->mirror->close();  // the job takes the lease
    TESON_TRY(job, SlurmJob::submit(paths, batch_job_of(resolved->hosts, config, options)));
  }
  console::tell(
      "run:    '{}', SLURM job {}. Ctrl-C leaves it alone; the same command shows it "
      "again, {} ends it\n",
      paths.dir.string(), job->id(), job->cancel_command());
  if (const auto followed = job->follow(stop); !followed) return ExitStatus::interrupted;
  if (!file_exists(paths.summary())) {
    return fail(ErrorKind::failed, "SLURM job {} ended before it trained; its output is above",
                job->id());
  }
  TESON_TRY(const auto summary, job::read_summary(paths.summary()));
  const bool in_time = (options.time || is_at_step_limit(given, summary.steps)) &&
                       summary.status == job::to_string(job::EndKind::stopped);
  return in_time || summary.status == job::to_string(job::EndKind::completed) ? ExitStatus::done
                                                                              : ExitStatus::failed;
}

Result<ExitStatus> train_by_kubernetes(const job::Config& given, const SessionOptions& options,
                                       const std::stop_token& stop) {
  if (options.start_anew) {
    return fail(ErrorKind::invalid,
                "--start-anew: each new life of the run's first pod would start anew; name another "
                "folder instead (--run-dir)");
  }
  const PodsWanted pods = with_workload(given, options);
  if (options.dry_run) {
    TESON_TRY(const auto objects, checked_objects(given, options, pods, stop));
    fmt::print("{}---\n{}---\n{}", objects.common, objects.rights, objects.job);
    return ExitStatus::done;
  }
  const std::string name = kubernetes_name(given.run.name);
  TESON_TRY(const bool is_submitted, has_kubernetes_job(name, pods.digest));
  if (is_submitted && options.rewind)
    console::tell("teson: --rewind does not change a Job that is running; delete the Job first\n");
  if (!is_submitted) {
    TESON_TRY(const auto objects, checked_objects(given, options, pods, stop));
    TESON_TRY_VOID(submit_kubernetes_job(name, objects));
  }
  console::tell(
      "run:    Kubernetes Job '{}'. Ctrl-C leaves it alone; the same command shows it "
      "again, kubectl delete job {} ends it\n",
      name, name);
  TESON_TRY_VOID(follow_kubernetes_job(name, stop));
  return ExitStatus::done;
}

}  // namespace teson::cluster
