#include <algorithm>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "apps/teson/pod_options.h"
#include "teson/base/enum_value.h"
#include "teson/base/parse_number.h"
#include "teson/cluster/debugging.h"
#include "teson/cluster/session.h"
#include "teson/job/duration.h"
#include "teson/job/parallel_rules.h"

namespace teson::apps {
namespace {

struct TrainArguments {
  std::string file;
  std::vector<std::string> overrides;
  std::optional<std::int64_t> steps;
  std::string time;
  std::string run_dir;
  bool debug = false;
  bool debug_folder = false;  ///< for teson.train(debug=True), which then takes the steps itself
  bool debug_graph = false;
  std::string health = "act";
  std::string on;
  cluster::PodsWanted pods;
  cluster::SessionOptions session;
};

int debug_job(const job::Config& config, const TrainArguments& arguments) {
  const auto folder = cluster::prepare_debugging(config, arguments.session);
  if (!folder && folder.error().kind == ErrorKind::aborted) return ExitStatus::interrupted;
  if (!folder) return report(folder.error());
  if (!arguments.debug_folder) return report(cluster::exec_debugging(*folder));
  fmt::print("{}\n", folder->string());
  return ExitStatus::done;
}

int run(TrainArguments& arguments) {
  if (arguments.steps)
    arguments.overrides.push_back(fmt::format("train.steps={}", *arguments.steps));
  if (!arguments.time.empty()) arguments.session.time = job::parse_duration(arguments.time);
  arguments.session.hosts.health = *enum_value<cluster::HealthMode>(arguments.health);
  if (!arguments.on.empty()) arguments.session.pods = arguments.pods;
  arguments.session.keeps_replicas = std::ranges::any_of(
      arguments.overrides, [](const auto& text) { return text.starts_with("cluster.replicas"); });
  // Before signals are taken: it may come from a pipe, and Ctrl-C must end the wait for that.
  auto config = load_job(arguments.file, arguments.overrides);
  if (!config) return report(config.error());
  if (!arguments.run_dir.empty()) config->run.dir = arguments.run_dir;
  if (arguments.debug || arguments.debug_folder) return debug_job(*config, arguments);
  if (arguments.debug_graph) {
    if (const std::string key = job::model_parallel_key(config->cluster); !key.empty()) {
      const auto refusal = fmt::format("--debug-graph runs the whole model: set {} = 1", key);
      return report(fail(ErrorKind::invalid, refusal).value());
    }
    config->train.engine = job::EngineKind::debug;
  }
  const auto status = cluster::run_session(*config, arguments.session);
  if (!status) return report(status.error());
  return *status;
}

void add_rewind(CLI::App& command, cluster::SessionOptions& session) {
  const auto take = [&session](const std::string& text) {
    const auto step = parse_number<std::int64_t>(text);
    if (text != "latest" && step.value_or(0) < 1)
      throw CLI::ValidationError("--rewind",
                                 "expected a checkpoint's step or latest, found " + text);
    session.rewind = cluster::Rewind{step};
  };
  command
      .add_option_function<std::string>(
          "--rewind", take,
          "Continue from this checkpoint, and accept changes to [optimizer] and data.skip_batches. "
          "Later steps are moved aside. The same command again only resumes")
      ->type_name("STEP|latest")
      ->excludes("--start-anew");
}

void add_machines(CLI::App& command, TrainArguments& arguments) {
  auto& hosts = arguments.session.hosts;
  command
      .add_option("--nodes", hosts.count,
                  "Number of nodes, taken from --hosts, SLURM, or wherever `teson host --join "
                  "RUN-DIR` runs. Extra hosts become spares")
      ->check(number_from(1, 100'000));
  command
      .add_option("--min-nodes", hosts.count_min,
                  "Start with this many nodes if the others are not free, and grow to --nodes as "
                  "they join")
      ->check(number_from(1, 100'000));
  command
      .add_option("--gpus-per-node", hosts.gpus_per_node,
                  "GPUs to request and use on each node, with one worker on each unless you --set "
                  "cluster.replicas")
      ->check(number_from(1, 1024));
  command.add_option("--interface", hosts.interface,
                     "Network interface for the run's traffic and NCCL's sockets, such as ib0");
  command
      .add_option("--sbatch", hosts.slurm_options,
                  "Pass an option to SLURM, as in --sbatch=--partition=gpu. Repeatable")
      ->allow_extra_args(false);
  command.add_flag("--dry-run", arguments.session.dry_run,
                   "Check the job, print what would be submitted or started, and exit");
  command
      .add_option("--spares", hosts.spares,
                  "Spare nodes in addition to --nodes, under SLURM or Kubernetes")
      ->check(number_from(0, 100'000));
  command
      .add_option("--hosts", hosts.names,
                  "Comma-separated hosts, reached with ssh or the program in TESON_SSH")
      ->delimiter(',');
  command.add_option("--listen", hosts.listen,
                     "tcp:HOST:PORT at which other hosts reach this one; port 0 picks a free port. "
                     "Default: its address on their network");
  command.add_flag("--from-here", hosts.from_here,
                   "With --nodes: run the controller here, when SLURM's nodes share no file system "
                   "with this host");
  command.add_flag("--encrypt", hosts.encrypt,
                   "Encrypt all traffic between hosts, including gradients (TLS 1.3)");
  command
      .add_option(
          "--health", arguments.health,
          "Policy for unhealthy hosts: ignore, observe (log only) or act (migrate to spares)")
      ->check(CLI::IsMember(enum_texts<cluster::HealthMode>()))
      ->capture_default_str();
}

void add_kubernetes(CLI::App& command, TrainArguments& arguments) {
  auto* on = command
                 .add_option("--on", arguments.on,
                             "kubernetes: run as a Job of --nodes pods in kubectl's current "
                             "cluster. Rerun the command to reattach")
                 ->check(CLI::IsMember({"kubernetes"}))
                 ->excludes("--hosts", "--listen", "--from-here", "--sbatch");
  command.add_option("--image", arguments.pods.image, "Container image with Tesón installed")
      ->needs(on);
  command
      .add_option("--claim", arguments.pods.claim,
                  "PersistentVolumeClaim to mount as every pod's working directory. Without one, "
                  "checkpoints are lost with the pods")
      ->needs(on);
  command
      .add_option("--limits", arguments.pods.limits,
                  "Resource limits per pod, such as memory=400Gi,rdma/hca=8")
      ->delimiter(',')
      ->needs(on);
  add_pod_options(command, on, arguments.pods);
  command
      .add_flag("--print", arguments.session.dry_run,
                "Print the Kubernetes manifests as YAML and exit")
      ->needs(on);
}

void add_debugging(CLI::App& command, TrainArguments& arguments) {
  command.add_flag("--debug-graph", arguments.debug_graph,
                   "Stop at the first operator that produces a NaN or infinity; slow, CPU only");
  command
      .add_flag(
          "--debug", arguments.debug,
          "Run a Python model eagerly in this one process, so that breakpoint() works. Starts "
          "at step 0 or at --rewind, and saves nothing")
      ->excludes("--debug-graph", "--inject", "--time", "--on", "--dry-run");
  command.add_flag("--debug-folder", arguments.debug_folder)->group("");
}

void add_profiling(CLI::App& command, cluster::SessionOptions& session) {
  const auto take_flag = [&session] {
    if (!session.profile) session.profile.emplace();
  };
  const auto take_steps = [&session](const std::string& text) {
    const auto steps = cluster::parse_step_range(text);
    if (!steps) throw CLI::ValidationError("--profile-steps", steps.error().message);
    session.profile = cluster::ProfileWanted{*steps};
  };
  command
      .add_flag_callback("--profile", take_flag,
                         "Record three steps of all workers as a Perfetto trace, RUN/profile.json, "
                         "and print where the time goes")
      ->check([](const std::string& value) {
        return value == "true" ? "" : "it takes no value; use --profile-steps FIRST[-LAST]";
      })
      ->excludes("--debug");
  command
      .add_option_function<std::string>("--profile-steps", take_steps,
                                        "Profile these steps instead, such as 50-54")
      ->type_name("FIRST[-LAST]")
      ->excludes("--debug");
}

}  // namespace

void add_train(CLI::App& app, int& status) {
  auto arguments = std::make_shared<TrainArguments>();
  auto* command = app.add_subcommand(
      "train",
      "Train a model; rerun the command to resume from the latest checkpoint. Ctrl-C and SIGTERM "
      "checkpoint and stop after the current step; SIGUSR1 and SIGUSR2 checkpoint and continue");
  command->add_option("file", arguments->file, "TOML configuration (see teson config --explain)")
      ->required();
  add_overrides(*command, arguments->overrides);
  command
      ->add_option("--run-dir", arguments->run_dir,
                   "Run directory; default: run.dir, else runs/NAME")
      ->check([](const std::string& folder) {
        return folder.empty() ? std::string("expected the name of a folder") : std::string();
      });
  command
      ->add_option("--steps", arguments->steps,
                   "Total steps (train.steps); a higher value extends a finished run")
      ->check(number_from<std::int64_t>(1, 1'000'000'000'000));
  command
      ->add_option("--time", arguments->time,
                   "Time limit, such as 90s, 10m or 2h; then finish the step, checkpoint and stop")
      ->check([](const std::string& text) {
        return job::parse_duration(text).value_or(Duration()) > Duration()
                   ? std::string()
                   : fmt::format("expected a time such as 90s, 10m or 2h, found {}", text);
      });
  add_machines(*command, *arguments);
  add_kubernetes(*command, *arguments);
  command->add_flag("--start-anew", arguments->session.start_anew,
                    "Restart from step 0, moving the earlier run to previous-N/");
  add_rewind(*command, arguments->session);
  command
      ->add_option(
          "--inject", arguments->session.faults,
          "Inject a fault: KIND:replica=R,step=S[,phase=compute|reduce|vote|apply|checkpoint] or "
          "KIND:every=DURATION,seed=N[,count=N]; KIND: kill, stop, segfault, exception, hang, nan, "
          "bitflip, miscompute. Repeatable")
      ->take_all()
      ->allow_extra_args(false);
  add_debugging(*command, *arguments);
  add_profiling(*command, arguments->session);
  command->callback([arguments, &status] { status = run(*arguments); });
}

}  // namespace teson::apps
