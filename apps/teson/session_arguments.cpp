#include "apps/teson/session_arguments.h"

#include <algorithm>
#include <cctype>
#include <cstdlib>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/cluster_options.h"
#include "apps/teson/deep_check_options.h"
#include "apps/teson/number_range.h"
#include "teson/base/enum_value.h"
#include "teson/base/hash.h"
#include "teson/base/parse_number.h"
#include "teson/job/duration.h"
#include "teson/torchrun/supervisor.h"

namespace teson::apps {
namespace {

void add_starts(CLI::App& command, controller::SessionOptions& session) {
  const auto take = [&session](const std::string& text) {
    const auto step = parse_number<std::int64_t>(text);
    if (text != "latest" && step.value_or(0) < 1)
      throw CLI::ValidationError("--rewind",
                                 "expected a checkpoint's step or latest, found " + text);
    session.rewind = controller::Rewind{step};
  };
  command
      .add_option_function<std::string>(
          "--rewind", take,
          "Take this run back to a checkpoint, and continue from there. Later steps are moved "
          "aside. The same command again only resumes")
      ->type_name("STEP")
      ->excludes("--start-anew");
  command
      .add_option("--start-from", session.start_from,
                  "Begin this run as a branch of another, with the weights, optimizer and place in "
                  "the data of its newest, numbered or named checkpoint, and with this command's "
                  "settings. The same command again only resumes")
      ->type_name("RUN[:STEP|:NAME]")
      ->excludes("--start-anew");
  command.add_flag_callback(
      "--accept-changes",
      [&session] {
        session.hosts.variables.push_back(fmt::format("{}=1", controller::accept_changes_variable));
      },
      "Resume with this command's settings and code, although they differ from the run's");
}

void add_machines(CLI::App& command, SessionArguments& arguments) {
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
      .add_option("--sbatch", hosts.batch_options,
                  "Pass an option to SLURM, as in --sbatch=--partition=gpu. Repeatable")
      ->allow_extra_args(false);
  command.add_option(
      "--container", hosts.container.text,
      "Run agents and workers in a container: srun's options for Pyxis, such as "
      "'--container-image=IMAGE', or a command, such as 'apptainer exec --nv IMAGE'");
  command.add_flag("--dry-run", arguments.session.dry_run,
                   "Check the job, print what would be submitted or started, and exit");
  command
      .add_option("--spares", hosts.spares,
                  "Spare nodes to request from SLURM or Kubernetes, besides those that train")
      ->check(number_from(0, 100'000));
  command
      .add_option("--hosts", hosts.names,
                  "Comma-separated hosts, reached with ssh or the program in TESON_SSH")
      ->delimiter(',');
  command.add_option(
      "--listen", hosts.listen,
      "tcp:HOST:PORT at which other hosts reach this one; port 0 picks a free port. "
      "Default: its address on their network. In a SLURM job, you then start the agents");
  command.add_flag("--from-here", hosts.from_here,
                   "With --nodes: run the controller here, when SLURM's nodes share no file system "
                   "with this host");
  command.add_flag("--encrypt", hosts.encrypt, "Also encrypt gradients and weights between hosts");
  add_health_option(command, hosts.health, "migrate to spares");
  add_deep_check_options(command, hosts.deep_check);
}

// It never repeats a malformed text, which may be a secret.
std::string check_variable(const std::string& text) {
  const std::string name = text.substr(0, text.find('='));
  if (name.empty() ||
      !std::ranges::all_of(name, [](unsigned char c) { return std::isalnum(c) != 0 || c == '_'; }))
    return "expected NAME or NAME=VALUE, with letters, digits and _ in the name";
  if (name == text && std::getenv(name.c_str()) == nullptr)
    return fmt::format("{0} is not set here; export it, or give {0}=VALUE", name);
  return "";
}

void add_monitoring(CLI::App& command, controller::MonitorOptions& monitor) {
  command
      .add_option("--on-event", monitor.on_event,
                  "Shell command that gets failures, faulty hosts, stalls, failed checkpoints, "
                  "loss spikes and the end as JSON on its standard input")
      ->type_name("COMMAND");
  command
      .add_option("--prometheus", monitor.prometheus,
                  "Keep the run's Prometheus metrics in this file")
      ->type_name("FILE");
}

}  // namespace

void add_env_option(CLI::App& command, std::vector<std::string>& variables,
                    const std::string& receivers) {
  command
      .add_option("--env", variables,
                  fmt::format("Set a variable for {}. NAME alone passes on its value here, which "
                              "keeps secrets off the command line. Repeatable",
                              receivers))
      ->type_name("NAME[=VALUE]")
      ->check(check_variable)
      ->allow_extra_args(false);
}

void add_health_option(CLI::App& command, hosts::HealthMode& mode, const std::string& remedy) {
  command
      .add_option_function<std::string>(
          "--health",
          [&mode](const std::string& name) { mode = enum_value<hosts::HealthMode>(name).value(); },
          fmt::format("Policy for unhealthy hosts: ignore, observe (log only) or act ({})", remedy))
      ->check(CLI::IsMember(enum_texts<hosts::HealthMode>()))
      ->default_str(std::string(enum_name(mode)));
}

void add_session_options(CLI::App& command, SessionArguments& arguments) {
  add_overrides(command, arguments.overrides);
  command
      .add_option("--run-dir", arguments.run_dir, "Run directory; default: run.dir, else runs/NAME")
      ->check([](const std::string& folder) {
        return folder.empty() ? std::string("expected the name of a folder") : std::string();
      });
  command
      .add_option("--steps", arguments.steps,
                  "Total steps (train.steps); a higher value extends a finished run")
      ->check(number_from<std::int64_t>(1, 1'000'000'000'000));
  command
      .add_option("--time", arguments.time,
                  "Stop after this time, such as 10m or 2h, with a checkpoint if the job can save")
      ->check([](const std::string& text) {
        return job::parse_duration(text).value_or(Duration()) > Duration()
                   ? std::string()
                   : fmt::format("expected a time such as 90s, 10m or 2h, found {}", text);
      });
  add_machines(command, arguments);
  add_cluster_options(command, arguments.session.on, arguments.session.dry_run)
      ->excludes("--hosts", "--listen", "--from-here", "--sbatch", "--container");
  add_monitoring(command, arguments.session.monitor);
  add_env_option(command, arguments.session.hosts.variables, "the controller and all workers");
  command.add_flag("--start-anew", arguments.session.start_anew,
                   "Begin a new run, and move the run directory's contents to previous-N/. Files "
                   "that a script has saved elsewhere stay, and it may still load them");
  add_starts(command, arguments.session);
  command.add_flag_callback(
      "--deterministic",
      [&arguments] { arguments.session.hosts.variables.emplace_back("TESON_DETERMINISTIC=1"); },
      "Stop at an operator without a deterministic kernel. By default, the run goes on without "
      "repeatable bits");
  command
      .add_option(
          "--inject", arguments.session.faults,
          "Inject a fault: KIND:replica=R,step=S[,phase=compute|reduce|vote|apply|checkpoint] or "
          "KIND:every=DURATION,seed=N[,count=N]; KIND: kill, stop, segfault, exception, hang, nan, "
          "bitflip, miscompute. Repeatable")
      ->take_all()
      ->allow_extra_args(false);
}

void add_profiling(CLI::App& command, controller::SessionOptions& session) {
  const auto take_flag = [&session] {
    if (!session.profile) session.profile.emplace();
  };
  const auto take_steps = [&session](const std::string& text) {
    const auto steps = controller::parse_step_range(text);
    if (!steps) throw CLI::ValidationError("--profile-steps", steps.error().message);
    session.profile = controller::ProfileWanted{*steps};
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

std::string default_name(const std::string& script, bool is_module) {
  std::string name = is_module ? script.substr(script.rfind('.') + 1)
                               : std::filesystem::path(script).stem().string();
  const std::string whole = name;
  std::erase_if(name, [](unsigned char c) { return std::isalnum(c) == 0 && c != '_' && c != '-'; });
  name = name.substr(std::min(name.find_first_not_of("_-"), name.size()), 48);
  if (name == whole && !name.empty()) return name;
  return fmt::format("{}-{:08x}", name.empty() ? "run" : name, hash64(whole) >> 32);
}

void settle(SessionArguments& arguments) {
  // A submitted job or a takeover continues a run of `teson torchrun` through `teson train`.
  arguments.session.open_supervisor = torchrun::open_supervisor;
  if (arguments.steps)
    arguments.overrides.push_back(fmt::format("train.steps={}", *arguments.steps));
  if (!arguments.time.empty()) arguments.session.time = job::parse_duration(arguments.time);
  if (!arguments.session.on) {
    for (const auto& [name, value] : hosts::named_variables(arguments.session.hosts.variables))
      ::setenv(name.c_str(), value.c_str(), 1);
  }
  arguments.session.keeps_replicas = std::ranges::any_of(
      arguments.overrides, [](const auto& text) { return text.starts_with("cluster.replicas"); });
}

}  // namespace teson::apps
