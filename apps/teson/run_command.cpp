#include <cstdlib>
#include <filesystem>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/teson/cluster_options.h"
#include "apps/teson/commands.h"
#include "apps/teson/deep_check_options.h"
#include "apps/teson/number_range.h"
#include "apps/teson/session_arguments.h"
#include "teson/base/enum_value.h"
#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/base/json.h"
#include "teson/console/output.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/launchers/host_launch.h"
#include "teson/hosts/programs.h"

namespace teson::apps {
namespace {

/// A Kubernetes Secret holds no more.
constexpr std::size_t script_bytes_max = 1'000'000;

struct RunArguments {
  std::vector<std::string> command;  ///< the script and its arguments
  bool is_module = false;
  bool aliases_monarch = false;
  int restarts_max = 0;
  hosts::HostsWanted hosts;
  double heartbeat_s = to_seconds(actor::default_heartbeat);
  hosts::SparePolicy spares;
  std::shared_ptr<const hosts::Launcher> on;
  bool print = false;
};

const char* without_spare(const hosts::SparePolicy& policy) {
  return policy.may_share ? "share" : "fail";
}

// The options with which the cluster runs this command again.
std::string options_for_cluster(const RunArguments& arguments) {
  const hosts::HostsWanted& hosts = arguments.hosts;
  std::string options = fmt::format(
      "--health={} --heartbeat={} --spare-timeout={} --without-spare={}", enum_name(hosts.health),
      arguments.heartbeat_s, arguments.spares.timeout_s, without_spare(arguments.spares));
  if (const int gpus = arguments.on->gpus_per_node(hosts); gpus > 0)
    options += fmt::format(" --gpus-per-node={}", gpus);
  for (const std::string& word : hosts.deep_check.words())
    options += " " + hosts::shell_word(word);
  if (arguments.restarts_max > 0)
    options += fmt::format(" --max-restarts={}", arguments.restarts_max);
  if (arguments.is_module) options += " -m";
  if (arguments.aliases_monarch) options += " --monarch";
  if (!hosts.interface.empty()) options += " --interface=" + hosts::shell_word(hosts.interface);
  return options;
}

Result<void> submit_script(const RunArguments& arguments) {
  const std::filesystem::path script = arguments.command.front();
  hosts::Submission submission{.hosts = arguments.hosts,
                               .words = {arguments.command.begin() + 1, arguments.command.end()}};
  auto& program = submission.program.emplace();
  program.options = options_for_cluster(arguments);
  if (arguments.is_module) {
    submission.config.run.name = default_name(script, true);
    program.module = script;
    program.source = "# The pods run the module " + program.module + "\n";
  } else {
    submission.config.run.name = script.stem();
    TESON_TRY(program.source, read_file(script, script_bytes_max));
  }
  submission.digest = hash64(program.source + hosts::shell_command(submission.words));
  if (arguments.print) {
    TESON_TRY(const auto text, arguments.on->describe(submission));
    fmt::print("{}", text);
    return {};
  }
  TESON_TRY(auto job, arguments.on->find(submission));
  if (!job) {
    TESON_TRY(job, arguments.on->submit(submission));
  }
  console::tell("teson: {}. Ctrl-C detaches, the same command reattaches, and `{}` ends it\n",
                job->title(), job->cancel_command());
  return job->follow({});
}

Result<void> check_run_hosts(hosts::HostsWanted hosts) {
  if (!hosts.listen.empty() && hosts.count == 0 && hosts.names.empty())
    return fail(ErrorKind::invalid, "--listen: say how many hosts to wait for (--nodes)");
  if (hosts.count == 0)
    hosts.count =
        hosts.names.empty() ? hosts::own_launcher().nodes() : static_cast<int>(hosts.names.size());
  TESON_TRY_VOID(hosts::check_hosts(hosts));
  if (!hosts.interface.empty()) TESON_TRY_VOID(hosts::listen_address(hosts));
  return {};
}

/// Sets the variables of --env and --interface, and returns their names, which procs get too.
std::vector<std::string> export_variables(const hosts::HostsWanted& hosts) {
  auto variables = hosts::named_variables(hosts.variables);
  const auto add_default = [&](const char* name, const std::string& value) {
    const std::string own = hosts::variable(name);
    variables.emplace(name, own.empty() ? value : own);
  };
  if (!hosts.interface.empty()) {
    add_default("NCCL_SOCKET_IFNAME", "=" + hosts.interface);
    add_default("GLOO_SOCKET_IFNAME", hosts.interface);
  }
  std::vector<std::string> names;
  for (const auto& [name, value] : variables) {
    ::setenv(name.c_str(), value.c_str(), 1);
    names.push_back(name);
  }
  return names;
}

std::string python_path(bool aliases_monarch) {
  const std::filesystem::path package_parent = data::python_package_parent();
  std::string path = package_parent.string();
  if (const std::string others = hosts::variable("PYTHONPATH"); !others.empty())
    path = fmt::format("{}:{}", others, path);
  if (!aliases_monarch) return path;
  return fmt::format("{}:{}", (package_parent / "teson/monarch/site").string(), path);
}

/// Returns only on failure. python/teson/actor/process.py reads TESON_ACTOR_HOSTS.
Result<void> exec_script(RunArguments arguments) {
  const hosts::HostsWanted& hosts = arguments.hosts;
  TESON_TRY_VOID(check_run_hosts(hosts));
  const bool is_alone =
      hosts.count == 0 && hosts.names.empty() && hosts::own_launcher().nodes() == 0;
  if (const auto warning = is_alone ? hosts::check_only_host(hosts.deep_check, {}) : "";
      !warning.empty())
    console::tell("teson: {}\n", warning);
  const std::string wanted = dump_json({{"nodes", hosts.count},
                                        {"names", hosts.names},
                                        {"listen", hosts.listen},
                                        {"interface", hosts.interface},
                                        {"container", hosts.container.text},
                                        {"variables", export_variables(hosts)},
                                        {"encrypt", hosts.encrypt},
                                        {"spares", hosts.spares},
                                        {"gpus_per_node", hosts.gpus_per_node},
                                        {"health", enum_name(hosts.health)},
                                        {"deep_check", hosts.deep_check.command},
                                        {"deep_check_timeout", hosts.deep_check.timeout_s},
                                        {"heartbeat", arguments.heartbeat_s},
                                        {"spare_timeout", arguments.spares.timeout_s},
                                        {"may_share", arguments.spares.may_share}});
  ::setenv("TESON_ACTOR_HOSTS", wanted.c_str(), 1);
  ::setenv("PYTHONPATH", python_path(arguments.aliases_monarch).c_str(), 1);
  ::setenv("PYTHONUNBUFFERED", "1", 0);
  if (arguments.is_module) arguments.command.insert(arguments.command.begin(), "-m");
  arguments.command.insert(arguments.command.begin(), data::choose_python(""));
  if (arguments.restarts_max > 0) {
    std::vector<std::string> restarting = data::python_command("teson.actor.startup.restarts");
    restarting.push_back(std::to_string(arguments.restarts_max));
    arguments.command.insert(arguments.command.begin(), restarting.begin(), restarting.end());
  }
  const Error error = exec_program(arguments.command);
  return fail(error.kind, error.message + "; TESON_PYTHON names another Python");
}

Result<void> run_program(RunArguments arguments) {
  std::error_code code;
  if (!arguments.is_module && !std::filesystem::is_regular_file(arguments.command.front(), code)) {
    return fail(ErrorKind::invalid, "expected a Python script, but there is no file '{}'",
                arguments.command.front());
  }
  return arguments.on ? submit_script(arguments) : exec_script(arguments);
}

void add_host_failure_options(CLI::App& command, RunArguments& arguments) {
  command
      .add_option("--spares", arguments.hosts.spares,
                  "Spare hosts, which replace lost or unhealthy ones")
      ->check(number_from(0, 100'000));
  command
      .add_option("--spare-timeout", arguments.spares.timeout_s,
                  "Seconds that spawn_procs waits for a lost host to be replaced")
      ->check(number_from(0.0, 1'000'000.0))
      ->capture_default_str();
  command
      .add_option_function<std::string>(
          "--without-spare",
          [&arguments](const std::string& choice) {
            arguments.spares.may_share = choice == "share";
          },
          "After that wait: share the mesh's other hosts, with a warning, or fail")
      ->check(CLI::IsMember({"share", "fail"}))
      ->default_str(without_spare(arguments.spares));
  add_health_option(command, arguments.hosts.health, "use spares");
  add_deep_check_options(command, arguments.hosts.deep_check);
  command
      .add_option("--heartbeat", arguments.heartbeat_s,
                  "Seconds between heartbeats; a host that misses two counts as dead")
      ->check(number_from(0.1, 3600.0))
      ->capture_default_str();
}

}  // namespace

void add_run(Commands& commands) {
  auto [command, arguments] = commands.add(
      "run", "Run a Python actor program; teson.actor.cluster_hosts() returns the hosts given here",
      run_program);
  auto& hosts = arguments->hosts;
  command->positionals_at_end();
  command->add_option("script", arguments->command, "Python script and its arguments")->required();
  command->add_flag("-m,--module", arguments->is_module, "SCRIPT is a module, as with python -m");
  command->add_flag(
      "--monarch", arguments->aliases_monarch,
      "Make `import monarch` load Tesón, in the program, its procs and its libraries");
  command
      ->add_option("--max-restarts", arguments->restarts_max,
                   "Run the program again if it fails or is killed, at most so many times")
      ->check(number_from(0, 1'000'000))
      ->capture_default_str();
  add_env_option(*command, hosts.variables, "the program and all procs");
  command->add_option("--nodes", hosts.count, "Number of hosts, from SLURM, Kubernetes or --listen")
      ->check(number_from(1, 100'000));
  command
      ->add_option("--hosts", hosts.names,
                   "Comma-separated hosts, reached with ssh or the program in TESON_SSH")
      ->delimiter(',')
      ->allow_extra_args(false);
  command->add_option(
      "--listen", hosts.listen,
      "tcp:HOST:PORT at which other hosts reach this one; port 0 picks a free port");
  command->add_option(
      "--interface", hosts.interface,
      "Network interface for messages, and for NCCL's and Gloo's sockets, such as ib0");
  command->add_option(
      "--container", hosts.container.text,
      "Run the hosts' agents and procs in a container: srun's options for Pyxis, such as "
      "'--container-image=IMAGE', or a command, such as 'apptainer exec --nv IMAGE'");
  command->add_flag("--encrypt", hosts.encrypt, "Also encrypt gradients and weights between hosts");
  add_host_failure_options(*command, *arguments);
  command
      ->add_option("--gpus-per-node", hosts.gpus_per_node, "GPUs to request and check on each host")
      ->check(number_from(1, 1024));
  add_cluster_options(*command, arguments->on, arguments->print)
      ->excludes("--hosts", "--listen", "--container");
}

}  // namespace teson::apps
