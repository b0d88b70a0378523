#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/base/enum_value.h"
#include "teson/cluster/session.h"
#include "teson/job/duration.h"

namespace teson::apps {
namespace {

struct TrainArguments {
  std::string file;
  std::vector<std::string> overrides;
  std::optional<std::int64_t> steps;
  std::string time;
  std::string run_dir;
  bool debug_graph = false;
  std::string health = "act";
  std::string on;
  cluster::PodsWanted pods;
  cluster::SessionOptions session;
};

int run(TrainArguments& arguments) {
  if (arguments.steps)
    arguments.overrides.push_back(fmt::format("train.steps={}", *arguments.steps));
  if (!arguments.time.empty()) arguments.session.time = job::parse_duration(arguments.time);
  arguments.session.hosts.health = *enum_value<cluster::HealthMode>(arguments.health);
  if (!arguments.on.empty()) arguments.session.pods = arguments.pods;
  // Before signals are taken: it may come from a pipe, and Ctrl-C must end the wait for that.
  auto config = load_job(arguments.file, arguments.overrides);
  if (!config) return report(config.error());
  if (!arguments.run_dir.empty()) config->run.dir = arguments.run_dir;
  if (arguments.debug_graph) config->train.engine = job::EngineKind::debug;
  const auto status = cluster::run_session(std::move(*config), arguments.session);
  if (!status) return report(status.error());
  return *status;
}

void add_machines(CLI::App& command, TrainArguments& arguments) {
  auto& hosts = arguments.session.hosts;
  command
      .add_option("--nodes", hosts.count,
                  "Train on so many machines: those of --hosts, of SLURM, or any on which `teson "
                  "host --join RUN-DIR` runs. More than that stand by for those that are lost")
      ->check(number_from(1, 100'000));
  command
      .add_option("--spares", hosts.spares,
                  "With --nodes under SLURM or on Kubernetes: so many more, which stand by")
      ->check(number_from(0, 100'000));
  command
      .add_option(
          "--hosts", hosts.names,
          "Machines to train on, separated by commas: reached by ssh, or by the program that "
          "TESON_SSH names")
      ->delimiter(',');
  command.add_option("--listen", hosts.listen,
                     "tcp:HOST:PORT by which the others reach this machine; port 0 takes a free "
                     "one. Default: its address in their network");
  command.add_flag("--from-here", hosts.from_here,
                   "With --nodes: SLURM's nodes share no folder with this machine, which watches");
  command.add_flag("--encrypt", hosts.encrypt,
                   "Encrypt all that machines say to each other, gradients too");
  command
      .add_option(
          "--health", arguments.health,
          "What is done about machines that seem to be sick: ignore them; observe and write "
          "it down; or act, and move to those that stand by")
      ->check(CLI::IsMember(enum_texts<cluster::HealthMode>()))
      ->capture_default_str();
}

void add_kubernetes(CLI::App& command, TrainArguments& arguments) {
  auto* on = command
                 .add_option("--on", arguments.on,
                             "kubernetes: as a Job of the cluster that kubectl reaches, on --nodes "
                             "pods. The same command again shows it")
                 ->check(CLI::IsMember({"kubernetes"}))
                 ->excludes("--hosts", "--listen", "--from-here");
  command
      .add_option("--image", arguments.pods.image,
                  "With --on kubernetes: the container image that holds this program")
      ->needs(on);
  command
      .add_option("--claim", arguments.pods.claim,
                  "With --on kubernetes: the PersistentVolumeClaim that is the working folder of "
                  "all pods. Without one, checkpoints go with the pods")
      ->needs(on);
  command
      .add_option("--limits", arguments.pods.limits,
                  "With --on kubernetes: what a pod gets, such as nvidia.com/gpu=8,memory=64Gi")
      ->delimiter(',')
      ->needs(on);
  command
      .add_flag(
          "--print", arguments.session.print_pods,
          "With --on kubernetes: write the objects as YAML, for kubectl apply, and do no more")
      ->needs(on);
}

}  // namespace

void add_train(CLI::App& app, int& status) {
  auto arguments = std::make_shared<TrainArguments>();
  auto* command = app.add_subcommand("train",
                                     "Train as a configuration says. The same "
                                     "command again resumes from the newest checkpoint. Ctrl-C and "
                                     "SIGTERM end at the next step boundary, with a checkpoint; "
                                     "SIGUSR1 and SIGUSR2 take one and go on");
  command->add_option("file", arguments->file, "A TOML file (every key: teson config --explain)")
      ->required();
  add_overrides(*command, arguments->overrides);
  command
      ->add_option("--run-dir", arguments->run_dir,
                   "The run's folder; default: run.dir of the file, else runs/NAME")
      ->check([](const std::string& folder) {
        return folder.empty() ? std::string("expected the name of a folder") : std::string();
      });
  command
      ->add_option(
          "--steps", arguments->steps,
          "Train so many steps in all (train.steps). A run that has ended goes on if it is "
          "given more than it has done")
      ->check(number_from<std::int64_t>(1, 1'000'000'000'000));
  command
      ->add_option(
          "--time", arguments->time,
          "Stop after this time, such as 90s, 10m or 2h, at the next step boundary, with a "
          "checkpoint")
      ->check([](const std::string& text) {
        return job::parse_duration(text).value_or(Duration()) > Duration()
                   ? std::string()
                   : fmt::format("expected a time such as 90s, 10m or 2h, found {}", text);
      });
  add_machines(*command, *arguments);
  add_kubernetes(*command, *arguments);
  command->add_flag("--start-anew", arguments->session.start_anew,
                    "Move what an earlier run left in the folder aside, and begin from nothing");
  command->add_flag("--debug-graph", arguments->debug_graph,
                    "Stop at the first operator that makes a NaN or infinity, and name it; slow");
  command
      ->add_option(
          "--inject", arguments->session.faults,
          "Put in a fault: KIND:replica=R,step=S[,phase=compute|reduce|vote|apply|checkpoint] or "
          "KIND:every=DURATION,seed=N[,count=N]; KIND: kill, stop, segfault, exception, hang, nan, "
          "bitflip. "
          "Repeatable")
      ->take_all()
      ->allow_extra_args(false);
  command->callback([arguments, &status] { status = run(*arguments); });
}

}  // namespace teson::apps
