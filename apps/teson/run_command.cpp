#include <cstdlib>
#include <filesystem>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/teson/commands.h"
#include "apps/teson/deep_check_options.h"
#include "apps/teson/number_range.h"
#include "apps/teson/pod_options.h"
#include "apps/teson/session_arguments.h"
#include "teson/base/enum_value.h"
#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/base/json.h"
#include "teson/console/output.h"
#include "teson/controller/session/submit.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/hosts_wanted.h"
#include "teson/hosts/launchers/kubernetes/kubernetes.h"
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
  cluster::HostsWanted hosts;
  std::string health = "act";
  double heartbeat_s = to_seconds(actor::default_heartbeat);
  int spare_timeout_s = 60;
  std::string without_spare = "share";
  std::string on;
  cluster::PodsWanted pods;
  bool print = false;
};

Result<void> submit_script(RunArguments arguments) {
  const std::filesystem::path script = arguments.command.front();
  const std::string name = cluster::kubernetes_name(arguments.is_module ? default_name(script, true)
                                                                        : script.stem().string());
  arguments.pods.nodes = arguments.hosts.count;
  arguments.pods.spares = arguments.hosts.spares;
  arguments.pods.encrypt = arguments.hosts.encrypt;
  arguments.pods.words.assign(arguments.command.begin() + 1, arguments.command.end());
  std::string source = "# The pods run the module " + script.string() + "\n";
  if (!arguments.is_module) {
    TESON_TRY(source, read_file(script, script_bytes_max));
  }
  cluster::complete_pods(arguments.pods, arguments.hosts.variables,
                         hash64(source + cluster::shell_command(arguments.pods.words)),
                         arguments.print);
  arguments.pods.words.insert(arguments.pods.words.begin(),
                              arguments.is_module ? script.string() : "/teson/" + name + ".py");
  std::string options = fmt::format(
      "--health={} --heartbeat={} --spare-timeout={} --without-spare={}", arguments.health,
      arguments.heartbeat_s, arguments.spare_timeout_s, arguments.without_spare);
  if (const int gpus = cluster::gpus_of(arguments.pods); gpus > 0)
    options += fmt::format(" --gpus-per-node={}", gpus);
  for (const std::string& word : arguments.hosts.deep_check.words())
    options += " " + cluster::shell_word(word);
  if (arguments.restarts_max > 0)
    options += fmt::format(" --max-restarts={}", arguments.restarts_max);
  if (arguments.is_module) options += " -m";
  if (arguments.aliases_monarch) options += " --monarch";
  if (!arguments.hosts.interface.empty())
    options += " --interface=" + cluster::shell_word(arguments.hosts.interface);
  TESON_TRY(const auto objects,
            cluster::kubernetes_script_objects(name, source, options, arguments.pods));
  if (arguments.print) {
    fmt::print("{}---\n{}---\n{}", objects.common, objects.rights, objects.job);
    return {};
  }
  TESON_TRY(const bool is_submitted, cluster::has_kubernetes_job(name, arguments.pods.digest));
  if (!is_submitted) TESON_TRY_VOID(cluster::submit_kubernetes_job(name, objects));
  console::tell(
      "teson: Kubernetes Job '{0}'. Ctrl-C detaches, the same command "
      "reattaches, and `kubectl delete job {0}` ends it\n",
      name);
  return cluster::follow_kubernetes_job(name, {});
}

Result<void> check_run_hosts(cluster::HostsWanted hosts) {
  if (!hosts.listen.empty() && hosts.count == 0 && hosts.names.empty())
    return fail(ErrorKind::invalid, "--listen: say how many hosts to wait for (--nodes)");
  if (hosts.count == 0)
    hosts.count =
        hosts.names.empty() ? cluster::slurm_nodes() : static_cast<int>(hosts.names.size());
  TESON_TRY_VOID(cluster::check_hosts(hosts));
  if (!hosts.interface.empty()) TESON_TRY_VOID(cluster::listen_address(hosts));
  return {};
}

/// Sets the variables of --env and --interface, and returns their names, which procs get too.
std::vector<std::string> export_variables(const cluster::HostsWanted& hosts) {
  auto variables = cluster::named_variables(hosts.variables);
  const auto add_default = [&](const char* name, const std::string& value) {
    const std::string own = cluster::variable(name);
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
  if (const std::string others = cluster::variable("PYTHONPATH"); !others.empty())
    path = fmt::format("{}:{}", others, path);
  if (!aliases_monarch) return path;
  return fmt::format("{}:{}", (package_parent / "teson/monarch/site").string(), path);
}

/// Returns only on failure. python/teson/actor/process.py reads TESON_ACTOR_HOSTS.
Result<void> exec_script(RunArguments arguments) {
  const cluster::HostsWanted& hosts = arguments.hosts;
  TESON_TRY_VOID(check_run_hosts(hosts));
  const bool is_alone = hosts.count == 0 && hosts.names.empty() && cluster::slurm_nodes() == 0;
  if (const auto warning = is_alone ? cluster::check_only_host(hosts.deep_check, {}) : "";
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
                                        {"gpus_per_node", arguments.pods.gpus_per_node},
                                        {"health", arguments.health},
                                        {"deep_check", hosts.deep_check.command},
                                        {"deep_check_timeout", hosts.deep_check.timeout_s},
                                        {"heartbeat", arguments.heartbeat_s},
                                        {"spare_timeout", arguments.spare_timeout_s},
                                        {"without_spare", arguments.without_spare}});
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
  arguments.hosts.health = enum_value<cluster::HealthMode>(arguments.health).value();
  std::error_code code;
  if (!arguments.is_module && !std::filesystem::is_regular_file(arguments.command.front(), code)) {
    return fail(ErrorKind::invalid, "expected a Python script, but there is no file '{}'",
                arguments.command.front());
  }
  return arguments.on.empty() ? exec_script(arguments) : submit_script(arguments);
}

void add_host_failure_options(CLI::App& command, RunArguments& arguments) {
  command
      .add_option("--spares", arguments.hosts.spares,
                  "Spare hosts, which replace lost or unhealthy ones")
      ->check(number_from(0, 100'000));
  command
      .add_option("--spare-timeout", arguments.spare_timeout_s,
                  "Seconds that spawn_procs waits for a lost host to be replaced")
      ->check(number_from(0, 1'000'000))
      ->capture_default_str();
  command
      .add_option("--without-spare", arguments.without_spare,
                  "After that wait: share the mesh's other hosts, with a warning, or fail")
      ->check(CLI::IsMember({"share", "fail"}))
      ->capture_default_str();
  command
      .add_option("--health", arguments.health,
                  "Policy for unhealthy hosts: ignore, observe (log only) or act (use spares)")
      ->check(CLI::IsMember(enum_texts<cluster::HealthMode>()))
      ->capture_default_str();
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
  auto& pods = arguments->pods;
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
  command->add_flag("--encrypt", hosts.encrypt, "Encrypt all messages between hosts (TLS 1.3)");
  add_host_failure_options(*command, *arguments);
  auto* on = command->add_option("--on", arguments->on, "kubernetes: run as a Job of --nodes pods")
                 ->check(CLI::IsMember({"kubernetes"}))
                 ->excludes("--hosts", "--listen", "--container");
  command->add_option("--image", pods.image, "Container image with Tesón installed")->needs(on);
  command->add_option("--claim", pods.claim, "PersistentVolumeClaim for the working directory")
      ->needs(on);
  command->add_option("--limits", pods.limits, "Resource limits per pod, such as nvidia.com/gpu=8")
      ->delimiter(',')
      ->allow_extra_args(false)
      ->needs(on);
  command
      ->add_option("--gpus-per-node", pods.gpus_per_node, "GPUs to request and check on each host")
      ->check(number_from(1, 1024));
  add_pod_options(*command, on, pods);
  command->add_flag("--print", arguments->print, "Print the Kubernetes manifests and exit")
      ->needs(on);
}

}  // namespace teson::apps
