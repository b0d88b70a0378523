#include "teson/controller/session/submit.h"

#include <chrono>
#include <filesystem>
#include <string>
#include <vector>

#include <fmt/format.h>

#include "teson/base/append.h"
#include "teson/base/counted.h"
#include "teson/base/file_exists.h"
#include "teson/base/hash.h"
#include "teson/console/output.h"
#include "teson/controller/control/bad_hosts.h"
#include "teson/controller/control/stop_budget.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/controller/session/session_end.h"
#include "teson/controller/session/unseen_data.h"
#include "teson/controller/storage/resume.h"
#include "teson/hosts/launchers/host_launch.h"
#include "teson/hosts/script_files.h"
#include "teson/job/config_keys.h"
#include "teson/job/model_kind.h"
#include "teson/job/summary.h"

namespace teson::controller {

using namespace std::chrono_literals;

namespace {

hosts::Submission batch_submission(const ResolvedJob& resolved, const SessionOptions& options) {
  const job::Config& config = resolved.config;
  hosts::Submission submission{.hosts = resolved.hosts,
                               .config = config,
                               .words = words_for_job(options, config),
                               .grace = expected_grace(config)};
  if (!options.start_anew && resolved.hosts.health == hosts::HealthMode::act)
    submission.excluded = BadHosts({config.run.dir}).names();
  return submission;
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

// What is to run, as opposed to where. That suffices to find the run's job.
hosts::Submission workload(const job::Config& given, const SessionOptions& options) {
  const auto code = hosts::script_files(given);
  if (!code) console::tell_message(code.error().message);
  std::uint64_t digest = hash64(given.run.dir, hash64(given.checkpoint.dir));
  // Defaults are left out, so that a release with further keys can attach.
  for (const job::ConfigKey& key : job::config_keys()) {
    if (key.scope == job::KeyScope::identity && key.read(given) != key.read({}))
      digest = hash64(key.name + job::toml_value(key.read(given)), digest);
  }
  hosts::Submission submission{
      .hosts = options.hosts, .config = given, .code = code.value_or(hosts::ScriptFiles())};
  for (const auto& [path, text] : submission.code)
    digest = hash64(path + text, digest);
  submission.digest = digest;
  return submission;
}

Result<void> complete_workload(hosts::Submission& submission, const SessionOptions& options,
                               const std::stop_token& stop) {
  using enum job::DeviceKind;
  TESON_TRY(const auto resolved, resolve_job(submission.config, {Purpose::dry_run, options, stop}));
  const job::Config& config = submission.config = resolved->config;
  const int gpus = options.on->gpus_per_node(options.hosts);
  if (gpus == 0 && config.train.device == cuda) {
    console::tell(
        "teson: train.device is \"cuda\", but the pods request no GPUs (--gpus-per-node)\n");
  }
  // The job itself settles "auto"; the grace period is that of a new run.
  job::Config presumed = config;
  if (config.train.device == automatic) presumed.train.device = gpus > 0 ? cuda : cpu;
  submission.grace = expected_grace(presumed);
  submission.words = words_for_job(options, config);
  if (!options.start_from.empty()) append(submission.words, {"--start-from", options.start_from});
  if (options.rewind) {
    const auto step = options.rewind->step;
    append(submission.words, {"--rewind", step ? std::to_string(*step) : "latest"});
  }
  return {};
}

std::string attach_advice(const hosts::SubmittedJob& job) {
  return fmt::format("{}. Ctrl-C leaves it alone; the same command shows it again, {} ends it",
                     job.title(), job.cancel_command());
}

}  // namespace

Result<hosts::ExitStatus> print_dry_run(const job::Config& given, const SessionOptions& options,
                                        const std::stop_token& stop) {
  TESON_TRY(const auto resolved, resolve_job(given, {Purpose::dry_run, options, stop}));
  const job::Config& config = resolved->config;
  const hosts::HostsWanted& hosts = resolved->hosts;
  if (const hosts::Launcher* launcher = hosts::submits_to(hosts)) {
    TESON_TRY(const auto text, launcher->describe(batch_submission(*resolved, options)));
    fmt::print("{}", text);
    return hosts::ExitStatus::done;
  }
  fmt::print("# {} of {} on {}\n", counted(config.cluster.replicas, "replica"),
             counted(config.cluster.workers_per_replica(), "worker"),
             hosts.count > 0 ? fmt::format("{} nodes", hosts.count) : "this host");
  if (hosts.count == 0) return hosts::ExitStatus::done;
  TESON_TRY_VOID(hosts::listen_address(hosts));
  const job::RunPaths paths{config.run.dir};
  for (const hosts::AgentCommand& command : hosts::agent_commands(
           hosts, paths, config.run.name, "", hosts::program_folder(), BadHosts(paths).names()))
    fmt::print("{}\n", hosts::shell_command(command.words));
  return hosts::ExitStatus::done;
}

Result<std::optional<hosts::ExitStatus>> train_as_batch_job(const hosts::Launcher& launcher,
                                                            const job::Config& given,
                                                            const SessionOptions& options,
                                                            const std::stop_token& stop) {
  const job::RunPaths paths{std::filesystem::absolute(job::run_dir(given))};
  hosts::Submission sought{.hosts = options.hosts, .config = given};
  sought.config.run.dir = paths.dir;
  TESON_TRY(auto job, launcher.find(sought));
  if (job && options.start_anew) {
    return fail(ErrorKind::invalid, "--start-anew: {} of this run goes on; end it first ({})",
                job->title(), job->cancel_command());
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
      TESON_TRY_VOID(launcher.describe(batch_submission(*resolved, options)));
      if (job::has_corpus(config))
        TESON_TRY_VOID(prepare_ahead(config, resolved->pretrained, stop));
    }
    if (resolved->mirror) resolved->mirror->close();  // the job takes the lease
    TESON_TRY(job, launcher.submit(batch_submission(*resolved, options)));
  }
  console::tell("run:    '{}', {}\n", paths.dir.string(), attach_advice(*job));
  if (const auto followed = job->follow(stop); !followed) return hosts::ExitStatus::interrupted;
  if (!file_exists(paths.summary())) {
    return fail(ErrorKind::failed, "{} ended before it trained; its output is above", job->title());
  }
  TESON_TRY(const auto summary, job::read_summary(paths.summary()));
  const bool in_time = (options.time || is_at_step_limit(given, summary.steps)) &&
                       summary.status == job::to_string(job::EndKind::stopped);
  return in_time || summary.status == job::to_string(job::EndKind::completed)
             ? hosts::ExitStatus::done
             : hosts::ExitStatus::failed;
}

Result<hosts::ExitStatus> train_in_cluster(const job::Config& given, const SessionOptions& options,
                                           const std::stop_token& stop) {
  if (options.start_anew) {
    return fail(ErrorKind::invalid,
                "--start-anew: each new life of the run's first pod would start anew; name another "
                "folder instead (--run-dir)");
  }
  hosts::Submission submission = workload(given, options);
  if (options.dry_run) {
    TESON_TRY_VOID(complete_workload(submission, options, stop));
    TESON_TRY(const auto text, options.on->describe(submission));
    fmt::print("{}", text);
    return hosts::ExitStatus::done;
  }
  TESON_TRY(auto job, options.on->find(submission));
  if (job && options.rewind)
    console::tell("teson: --rewind does not change a Job that is running; delete the Job first\n");
  if (!job) {
    TESON_TRY_VOID(complete_workload(submission, options, stop));
    TESON_TRY(job, options.on->submit(submission));
  }
  console::tell("run:    {}\n", attach_advice(*job));
  TESON_TRY_VOID(job->follow(stop));
  return hosts::ExitStatus::done;
}

}  // namespace teson::controller
