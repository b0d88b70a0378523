#include "teson/controller/session/session.h"

#include <chrono>
#include <csignal>
#include <filesystem>
#include <optional>
#include <stop_token>
#include <utility>

#include <fmt/format.h>

#include "teson/base/clock.h"
#include "teson/base/host_name.h"
#include "teson/base/world.h"
#include "teson/checkpoint/bucket.h"
#include "teson/console/output.h"
#include "teson/controller/control/controller.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/controller/session/preflight.h"
#include "teson/controller/session/session_end.h"
#include "teson/controller/session/signals.h"
#include "teson/controller/session/submit.h"
#include "teson/controller/storage/resume.h"
#include "teson/controller/takeover/lease.h"
#include "teson/controller/takeover/succession.h"
#include "teson/controller/telemetry/run_journal.h"
#include "teson/hosts/event_queue.h"
#include "teson/hosts/launchers/host_launch.h"
#include "teson/hosts/script_files.h"
#include "teson/job/inject.h"
#include "teson/job/run_folder.h"
#include "teson/net/certificates.h"

namespace teson::controller {
namespace {

using namespace std::chrono_literals;

constexpr int requeues_max = 100;

// A signal before the workers run ends the preparation; later ones are the controller's.
struct SignalTarget {
  hosts::EventQueue queue;
  std::stop_source preparation;
  Controller* controller = nullptr;  // queue's thread only
  std::optional<Lease> lease;        // which guards the queue
  bool has_lost_host = false;
};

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

void remove_session_files(const job::RunPaths& paths) {
  std::error_code code;  // The script may have changed since an earlier session sent it.
  std::filesystem::remove_all(paths.dir / hosts::script_copy_folder, code);
  std::filesystem::remove_all(paths.session_notes(), code);
  if (!job::has_begun(paths)) std::filesystem::remove_all(paths.dir / "notes", code);
}

void record_start(const ResolvedJob& resolved, RunJournal& journal) {
  const job::Config& config = resolved.config;
  const bool resumes =
      !recovery_policy(config).owns_checkpoints ? resolved.is_resumed : has_checkpoint(config);
  journal.started(!resolved.folder->existed() ? "new"
                  : resumes                   ? "resumed"
                                              : "repeated",
                  resolved.hosts.is_takeover ? host_name() : "");
  for (const auto& warning : preflight_warnings(config))
    journal.warning(job::Topic::cost, warning);
}

Result<void> hold_lease(const ResolvedJob& job, const SessionOptions& options, RunJournal& journal,
                        std::optional<Lease>& lease) {
  const hosts::HostsWanted& hosts = job.hosts;
  if (hosts.is_takeover)
    journal.warning(job::Topic::cost,
                    fmt::format("the controller was lost; '{}' takes over", host_name()));
  // Only agents that this session has not started outlive it.
  if (lease || hosts.listen.empty() || !hosts.names.empty() || hosts.from_here) return {};
  if (hosts.are_borrowed) return {};  // a successor would have no program to serve
  if (const std::string warning = hosts::own_launcher().release_warning(hosts.count);
      !warning.empty())
    journal.warning(job::Topic::cost, warning);
  const std::string command = successor_command(job.config, options, hosts.count);
  TESON_TRY(const auto file,
            Lease::create(job.folder->paths(), command, hosts.replaces_first_node));
  lease.emplace(file);
  return {};
}

// How a run is to go on after a session: in another allocation, or from the start because its
// fused kernels have failed their check.
enum class Sequel : std::uint8_t { none, requeue, unfused };

Result<hosts::ExitStatus> train(const job::Config& given, const SessionOptions& options,
                                SignalTarget& target, std::optional<Instant> time_limit,
                                Sequel& sequel, std::optional<RunMonitor>& monitor) {
  const std::stop_token stop = target.preparation.get_token();
  if (options.dry_run) return print_dry_run(given, options, stop);
  if (const hosts::Launcher* launcher = hosts::submits_to(options.hosts)) {
    TESON_TRY(const auto status, train_as_batch_job(*launcher, given, options, stop));
    if (status) return *status;
  }
  if (options.hosts.is_takeover) TESON_TRY_VOID(fence_predecessor(given));
  monitor.emplace(given, options.monitor);  // only now, since a SLURM job has its own
  TESON_TRY(const auto resolved, resolve_job(given, {Purpose::train, options, stop}));
  const job::Config& config = resolved->config;
  const hosts::HostsWanted& hosts = resolved->hosts;
  job::RunFolder& folder = *resolved->folder;
  TESON_TRY(const auto faults, job::parse_faults(options.faults));
  TESON_TRY(auto journal, RunJournal::open(folder.paths(), config, faults));
  journal->attach(*monitor);
  remove_session_files(folder.paths());
  // No worker will read a finished run's checkpoint, so only this can find damage in it.
  if (!finished_before(config, folder)) {
    TESON_TRY_VOID(check_checkpoints(config, *journal, stop));
  } else if (!job::is_script(config)) {
    TESON_TRY_VOID(check_checkpoints(config, *journal, stop, checkpoint::Verify::all));
  }
  TESON_TRY(const auto profiled, choose_profile(config, options));
  if (const auto summary = finished_before(config, folder)) {
    tell_finished(config, folder.paths(), *summary, faults);
    return hosts::ExitStatus::done;
  }

  record_start(*resolved, *journal);
  if (const auto warning = hosts.count == 0 ? hosts::check_only_host(hosts.deep_check, stop) : "";
      !warning.empty())
    journal->warning(job::Topic::as_under_torchrun, warning);
  TESON_TRY_VOID(hold_lease(*resolved, options, *journal, target.lease));
  job::RunEnd end;
  bool time_is_over = false;
  {
    const auto scheduler = hosts.from_here ? hosts::batch_launcher()->job_of_agents(hosts)
                                           : hosts::own_launcher().own_job(folder.paths());
    Controller controller(config, folder, faults, hosts, *journal, target.queue,
                          {.scheduler = scheduler.get(),
                           .open_supervisor = options.open_supervisor,
                           .time_limit = time_limit,
                           .profile = profiled,
                           .check_size = resolved->check_size,
                           .choose_buckets = resolved->choose_buckets,
                           .mirror = resolved->mirror.get()});
    target.controller = &controller;
    end = controller.run();
    time_is_over = controller.time_is_over();
    if (controller.wants_requeue()) sequel = Sequel::requeue;
    target.has_lost_host |= controller.host_lost_at().has_value();
    target.controller = nullptr;
  }
  target.lease.reset();
  // Agents that this session did not start have ended with it, and would not come back.
  const bool can_repeat =
      hosts.count == 0 || !hosts.names.empty() || hosts.from_here || hosts::uses_allocation(hosts);
  if (const std::size_t advice = end.reason.find(job::fused_kernels_advice);
      advice != std::string::npos && can_repeat && !given.train.fused_kernels &&
      !job::has_begun(folder.paths())) {
    journal->warning(job::Topic::cost, end.reason.substr(0, advice) +
                                           "this run uses libtorch's kernels, which are slower");
    sequel = Sequel::unfused;
    return hosts::ExitStatus::interrupted;
  }
  return finish_session(config, folder.paths(), *journal, end, time_is_over);
}

// With --from-here there is no batch script to requeue the job, so this process does.
Result<hosts::ExitStatus> train_through_requeues(job::Config config, SessionOptions options,
                                                 SignalTarget& target) {
  const auto time_limit = options.time ? std::optional(now() + *options.time) : std::nullopt;
  for (int requeues = 0;; ++requeues) {
    Sequel sequel = Sequel::none;
    std::optional<RunMonitor> monitor;
    auto ended = train(config, options, target, time_limit, sequel, monitor);
    if (monitor) monitor->close(ended.map([](hosts::ExitStatus) {}));
    const bool repeats =
        sequel == Sequel::unfused || (sequel == Sequel::requeue && options.hosts.from_here);
    if (!repeats || ended != hosts::ExitStatus::interrupted ||
        target.preparation.stop_requested() || requeues == requeues_max)
      return ended;
    target.queue.clear();  // what is left there refers to the last controller
    if (sequel == Sequel::unfused) config.train.fused_kernels = false;
    if (sequel == Sequel::requeue)
      console::tell("teson: asking {} for a new allocation\n", hosts::batch_launcher()->name());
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
  const auto scheduler = hosts::own_launcher().own_job(paths);
  if (!scheduler || scheduler->renewal() != hosts::Scheduler::Renewal::requeue) return {};
  if (!scheduler->is_at_time_limit()) return {};
  return fail(
      ErrorKind::invalid,
      fmt::format("the job's time limit leaves no time for a step, since up to {:g} s of it "
                  "are kept for the last checkpoint; raise it (--sbatch=--time=…)",
                  to_seconds(scheduler->notice() + 1min)));
}

}  // namespace

Result<hosts::ExitStatus> run_session(const job::Config& config, const SessionOptions& given) {
  SessionOptions options = given;
  const auto claimed = take_variable(lease_variable);
  TESON_TRY(const auto tls, net::Tls::from_environment());
  if (tls && options.on && !options.hosts.encrypt) {
    return fail(
        ErrorKind::invalid,
        "pods do not get the files of TESON_TLS_*; give --encrypt, for TLS with the run's secret");
  }
  SignalTarget target;
  const auto on_signal = [&target](int signal) {
    if (signal != SIGUSR1 && signal != SIGUSR2) target.preparation.request_stop();
    target.queue.post([&target, signal] {
      if (target.controller != nullptr) target.controller->on_signal(signal);
    });
  };
  const Signals signals(on_signal, /*takes_quit=*/!recovery_policy(config).owns_ranks);
  checkpoint::stop_bucket_requests_with(target.preparation.get_token());
  const job::RunPaths paths{job::run_dir(config)};
  target.queue.set_guard([&target] {
    if (target.lease && target.controller != nullptr)
      target.lease->confirm(target.controller->host_lost_at());
  });
  if (claimed) {
    target.lease.emplace(*claimed);
    target.has_lost_host = true;
    options.hosts.is_takeover = true;
    options.hosts.has_local_agent = true;  // in the place of the one that this process was
  }
  const auto recorded_bytes = bytes_of(paths.metrics());
  auto ended = options.on ? train_in_cluster(config, options, target.preparation.get_token())
                          : train_through_requeues(config, options, target);
  // A signal before the workers run.
  if (!ended && ended.error().kind == ErrorKind::aborted) ended = hosts::ExitStatus::interrupted;
  if (target.has_lost_host)
    hosts::own_launcher().release_orphaned_job(ended != hosts::ExitStatus::done &&
                                               !target.preparation.stop_requested());
  const auto bytes = bytes_of(paths.metrics());
  if (ended == hosts::ExitStatus::interrupted && target.preparation.stop_requested() &&
      (bytes == recorded_bytes || bytes == 0))
    TESON_TRY_VOID(refuse_short_time_limit(paths));
  return ended;
}

}  // namespace teson::controller
