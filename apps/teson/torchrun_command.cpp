#include <algorithm>
#include <array>
#include <cctype>
#include <cerrno>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include "apps/teson/session_arguments.h"
#include "teson/base/append.h"
#include "teson/base/argv.h"
#include "teson/base/hash.h"
#include "teson/base/parse_number.h"
#include "teson/console/output.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/controller/takeover/lease.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/launchers/host_launch.h"
#include "teson/job/config_keys.h"
#include "teson/torchrun/default_folder.h"
#include "teson/torchrun/keeper.h"
#include "teson/torchrun/lateness.h"
#include "teson/torchrun/options.h"
#include "teson/torchrun/rendezvous.h"
#include "teson/torchrun/stream_lender.h"
#include "teson/torchrun/waiting_room.h"

namespace teson::apps {
namespace {

// CLI11 would interpret some of the script's words, such as "--" and "[a,b]", so each gets this in
// front.
constexpr char script_mark = ':';

constexpr auto not_built = "leave it out";
constexpr auto script_decides = "the script owns its steps and checkpoints";
constexpr std::array<std::pair<std::string_view, const char*>, 15> refused_options{{
    {"min-nodes", "give --nnodes MIN:MAX"},
    {"nodes", "give --nnodes"},
    {"steps", script_decides},
    {"rewind", script_decides},
    {"deterministic", "the script chooses its kernels"},
    {"inject", "--check tries a restart"},
    {"encrypt", "the script's own traffic would not be encrypted"},
    {"from-here", "the nodes must share the script's checkpoints; submit from a host that does"},
    {"numa-binding", "wrap the script in numactl, with --no-python"},
    {"virtual-local-rank", not_built},
    {"print-completion", not_built},
    {"logs-specs", not_built},
    {"event-log-handler", not_built},
    {"duplicate-stdout-filters", not_built},
    {"duplicate-stderr-filters", not_built},
}};

struct TorchrunArguments : SessionArguments {
  std::map<std::string, std::string> values;
  std::vector<std::string> command;
};

Failure unsupported(std::string_view what, std::string_view remedy) {
  return fail(ErrorKind::invalid, "`teson torchrun` does not support {}; {}", what, remedy);
}

// As argparse: an exact name, or the unique one that begins so.
Result<std::string> full_name(const CLI::App& command, std::string name) {
  std::ranges::replace(name, '_', '-');
  for (const auto& [refused, remedy] : refused_options)
    if (name == refused) return unsupported("--" + name, remedy);
  if (command.get_option_no_throw("--" + name) != nullptr) return name;
  std::vector<std::string> found;
  for (const torchrun::Option& option : torchrun::options())
    if (std::string_view(option.name).starts_with(name)) found.emplace_back(option.name);
  if (found.size() == 1) return found.front();
  return fail(ErrorKind::invalid,
              found.empty()
                  ? fmt::format("`teson torchrun` has no option --{}; the script's own options "
                                "follow its name, and --help lists ours",
                                name)
                  : fmt::format("--{} is ambiguous: --{}", name, fmt::join(found, ", --")));
}

std::string pet_variable(std::string_view option) {
  std::string name = "PET_";
  for (const unsigned char letter : option)
    name += letter == '-' ? '_' : static_cast<char>(std::toupper(letter));
  return hosts::variable(name.c_str());
}

Result<std::vector<std::string>> given_options(std::map<std::string, std::string>& values) {
  for (const auto& [refused, remedy] : refused_options)
    if (!pet_variable(refused).empty())
      return unsupported(fmt::format("--{}, which a PET_ variable sets", refused), remedy);
  std::vector<std::string> given;
  for (const torchrun::Option& option : torchrun::options()) {
    std::string& value = values[option.name];
    if (value.empty()) value = pet_variable(option.name);
    if (value.empty() && option.name == std::string_view("shutdown-timeout"))
      value = hosts::variable("TORCH_ELASTIC_SHUTDOWN_TIMEOUT");
    if (value.empty()) continue;
    TESON_TRY_VOID(option.check(value));
    if (*option.help != '\0') given.push_back(fmt::format("{}={}", option.name, value));
  }
  if (values["module"] == "1" && values["no-python"] == "1")
    return unsupported("--module with --no-python", "give one of them");
  if (values["resume-check"] == "off" &&
      (values["check"] == "1" || !values["resume"].empty() || !values["hang-timeout"].empty() ||
       !values["replicas"].empty()))
    return unsupported("--check, --resume, --hang-timeout or --replicas with --resume-check=off",
                       "they need its hooks, so give --resume-check=warn");
  if (values["check"] == "1" && !values["replicas"].empty())
    return unsupported("--check with --replicas", "torchft would heal the restarted group");
  if (parse_number<int>(values["snapshots"]) &&
      (values["resume-check"] == "off" || !values["replicas"].empty()))
    return unsupported("--snapshots with --replicas or --resume-check=off",
                       "a resume from one must be checked");
  return given;
}

// Returns the nodes of one replica.
Result<int> choose_nodes(TorchrunArguments& arguments, int replicas) {
  hosts::HostsWanted& hosts = arguments.session.hosts;
  const std::string& size = arguments.values["nnodes"];
  const int least =
      size.empty() ? std::max<int>(1, hosts.names.size() / replicas) : std::stoi(size);
  const int nodes = size.empty() ? least : std::stoi(size.substr(size.find(':') + 1));
  if (least > nodes) return unsupported("--nnodes " + size, "MIN must be at most MAX");
  if (least < nodes && !arguments.values["replicas"].empty())
    return unsupported("--nnodes MIN:MAX with --replicas", "all groups need the same fixed size");
  if (least < nodes) hosts.count_min = least;
  if (nodes > 1 || hosts.spares > 0 || !hosts.names.empty() || !hosts.listen.empty() ||
      !hosts.batch_options.empty() || arguments.session.on)
    hosts.count = replicas * nodes;
  return nodes;
}

Result<job::Config> torchrun_job(TorchrunArguments& arguments) {
  std::vector<std::string>& command = arguments.command;
  if (command.empty())
    return fail(ErrorKind::invalid, "expected a script: teson torchrun [OPTIONS] SCRIPT [ARGS...]");
  for (std::string& word : command)
    word.erase(0, 1);
  for (const std::string& set : arguments.overrides) {
    if (set.starts_with("script.") || set.starts_with("batch.") ||
        set.starts_with("cluster.shards") || set.starts_with("cluster.replicas"))
      return unsupported("--set " + set, "it follows from the other options");
  }
  TESON_TRY(const auto given, given_options(arguments.values));
  if (arguments.values["same-run"] == "1" && arguments.session.start_anew)
    return unsupported("--same-run with --start-anew", "give one of them");
  settle(arguments);
  const int replicas = parse_number<int>(arguments.values["replicas"]).value_or(1);
  TESON_TRY(const int nodes, choose_nodes(arguments, replicas));
  // Other arguments make another run, as do the tasks of a job array.
  const std::string name = fmt::format(
      "{}-{:08x}", default_name(command.front(), arguments.values["module"] == "1").substr(0, 32),
      hash64(job::toml_value(command) + hosts::own_launcher().array_task()) >> 32);
  const std::string defaults = fmt::format(
      "run.name = \"{}\"\nscript.torchrun = true\nscript.command = {}\nscript.options = "
      "{}\nbatch.lanes = 4096\n"
      "train.steps = {}\ncluster.replicas = {}\ncluster.shards = {}\ncheckpoint.interval = "
      "\"off\"\n",
      name, job::toml_value(command), job::toml_value(given), job::steps_unknown, replicas, nodes);
  auto config = job::parse_config(defaults, "the command line", arguments.overrides);
  if (config && !arguments.run_dir.empty()) config->run.dir = arguments.run_dir;
  return config;
}

// A first node that comes back after a takeover serves its successor.
bool is_taken_over(const job::RunPaths& paths) {
  controller::LeaseWatch lease(paths);
  if (!lease.is_of_successor()) return false;
  sleep_for(std::chrono::seconds(3));
  lease.look();
  return lease.has_seen_holder();
}

// Serves the job's controller, and returns the job's exit status. Returns nullopt if this launcher
// is to be the controller itself. `named_dir` is empty for the default folder.
std::optional<int> serve_controller(const job::Config& config,
                                    const controller::SessionOptions& session,
                                    const torchrun::Rendezvous& rendezvous,
                                    const torchrun::DefaultFolder& folder,
                                    const std::filesystem::path& named_dir) {
  const bool is_named = !named_dir.empty();
  const auto find_folder = [&] { return is_named ? named_dir : folder.of_controller(); };
  const auto has_successor = [&] {
    return (is_named || folder.has_had_controller()) && is_taken_over({find_folder()});
  };
  const torchrun::Lateness lateness(config, find_folder());
  const int nodes_min = session.hosts.count_min;
  torchrun::WaitingRoom room(is_named ? named_dir / "waiting" : folder.waiting_room(),
                             nodes_min > 0 ? nodes_min : config.cluster.workers());
  while (rendezvous.is_controller) {
    // The room comes first, since it is removed once a successor holds the lease.
    const bool is_admitted = session.dry_run || room.admits_first_node();
    if (has_successor()) break;
    if (is_admitted) return std::nullopt;
    sleep_for(std::chrono::seconds(1));
  }
  if (session.dry_run) return ExitStatus::done;

  Instant hint_at = now() + torchrun::WaitingRoom::patience;
  bool may_begin = false;
  const auto stops_waiting = [&] {
    if (now() >= hint_at) {
      hint_at = Instant::max();
      may_begin = !lateness.has_missed_run(is_named ? named_dir : folder.first());
      console::tell_message(torchrun::describe_wait(config, rendezvous), "warning");
    }
    return may_begin && room.wait();
  };
  const int status = serve_torchrun_job(rendezvous.address.to_string(),
                                        {find_folder, stops_waiting, [&] { room.close(); }});
  if (status == stopped_waiting) return std::nullopt;
  return status == nobody_came && lateness.has_missed_run(find_folder()) ? ExitStatus::done
                                                                         : status;
}

Result<int> run_job(TorchrunArguments& arguments) {
  TESON_TRY(job::Config config, torchrun_job(arguments));
  controller::SessionOptions& session = arguments.session;
  hosts::HostsWanted& hosts = session.hosts;
  std::optional<torchrun::Rendezvous> rendezvous;
  if (hosts.names.empty() && hosts.listen.empty() && !session.on) {
    TESON_TRY(rendezvous, torchrun::find_rendezvous(config));
  }
  if (rendezvous) torchrun::export_to_node(config);
  const torchrun::StreamLender streams;

  // A pod finds its folder by the run's name, like a command that sets that name.
  const auto sets_name = [](const std::string& set) { return set.starts_with("run.name"); };
  const bool is_named =
      !config.run.dir.empty() || session.on || std::ranges::any_of(arguments.overrides, sets_name);
  torchrun::DefaultFolder folder(config.run.name, rendezvous ? rendezvous->endpoint : "");
  if (rendezvous) {
    const auto named_dir = is_named ? job::run_dir(config) : std::filesystem::path();
    if (const auto status = serve_controller(config, session, *rendezvous, folder, named_dir))
      return *status;
    if (!rendezvous->is_controller) {
      console::tell_message("node 0 has not come, so this node begins the run", "warning");
      TESON_TRY(rendezvous->address, torchrun::stand_in_address(rendezvous->address));
      hosts.replaces_first_node = true;
    }
    hosts.listen = rendezvous->address.to_string();
    hosts.count = config.cluster.workers();
    hosts.has_local_agent = true;
  }
  if (!is_named) {
    // The same command attaches to a SLURM job that it has submitted.
    const bool runs_here = !session.dry_run && !hosts::submits_to(hosts);
    TESON_TRY(config.run.dir, runs_here ? folder.claim() : folder.first());
  }
  return controller::run_session(config, session);
}

// Like torchrun, it ends with 1 after any failure or signal.
Result<int> run_torchrun(TorchrunArguments& arguments) {
  TESON_TRY(const int status, run_job(arguments));
  return std::min<int>(status, ExitStatus::failed);
}

// This process becomes python/teson/torchrun/launchers.py, and then `teson torchrun`.
Result<void> translate(const CLI::App& command, const std::vector<std::string>& given) {
  std::string options;
  for (const CLI::Option* option : command.get_options()) {
    for (const std::string& name : option->get_lnames())
      options += fmt::format("--{}{} ", name, option->get_items_expected_min() > 0 ? "=" : "");
  }
  std::vector<std::string> words = data::python_command("teson.torchrun.launchers");
  append(words, {hosts::program_folder() / "teson", options});
  append(words, given);
  const std::vector<char*> pointers = argv_of(words);
  ::execvp(pointers.front(), pointers.data());
  return fail_errno(fmt::format("start '{}' (TESON_PYTHON)", words.front()), errno);
}

}  // namespace

Result<void> normalize_torchrun_words(const CLI::App& app, std::vector<std::string>& words) {
  auto word = std::ranges::find_if(words, [](const auto& each) { return !each.starts_with('-'); });
  const CLI::App& command = *app.get_subcommand("torchrun");
  if (word != words.end() && (*word == "accelerate" || *word == "deepspeed"))
    return translate(command, {word, words.end()});
  if (word == words.end() || *word++ != "torchrun") return {};
  std::vector<std::string> normal(words.begin(), word);
  while (word != words.end() && word->starts_with('-')) {
    std::string text = *word++;
    if (text == "--") break;
    if (text.starts_with("--")) {
      const std::size_t end = std::min(text.find('='), text.size());
      TESON_TRY(const std::string name, full_name(command, text.substr(2, end - 2)));
      text.replace(2, end - 2, name);
    }
    const CLI::Option* const option = command.get_option_no_throw(text);
    if (option != nullptr && option->get_items_expected_min() > 0 && word != words.end())
      text = fmt::format("{}={}", option->get_name(), *word++);
    if (text.find('=') != text.size() - 1) normal.push_back(std::move(text));  // else it is empty
  }
  for (; word != words.end(); ++word)
    normal.push_back(script_mark + *word);
  words = std::move(normal);
  return {};
}

void add_torchrun(Commands& commands) {
  auto [command, arguments] =
      commands.add("torchrun",
                   "Run any distributed script as torchrun does. After a failure, replace "
                   "the host, restart from the script's own checkpoint and check the resume",
                   run_torchrun);
  command->add_option("SCRIPT", arguments->command, "The script and its arguments");
  for (const torchrun::Option& option : torchrun::options()) {
    const std::string_view name = option.name;
    const bool has_letter = name == "module" || name == "redirects" || name == "tee";
    const std::string names =
        has_letter ? fmt::format("-{},--{}", name.front(), name) : fmt::format("--{}", name);
    const std::string help = *option.help != '\0' ? option.help : "Has no effect";
    std::string& value = arguments->values[option.name];
    if (option.pattern == nullptr) {
      command->add_flag_callback(names, [&value] { value = "1"; }, help);
    } else {
      command->add_option(names, value, help)->default_str(option.fallback)->take_last();
    }
  }
  add_session_options(*command, *arguments);
  command->get_option("--run-dir")->description("Run directory; default: teson-runs/SCRIPT-HASH");
  command->get_option("--gpus-per-node")->description("GPUs to request and check on each node");
  for (CLI::Option* option : command->get_options())
    if (!option->get_positional()) option->allow_extra_args(false);
  for (const auto& [refused, remedy] : refused_options)
    if (auto* option = command->get_option_no_throw(fmt::format("--{}", refused)))
      command->remove_option(option);

  commands.app.add_subcommand(
      "accelerate", "`teson accelerate launch …`: teson torchrun with Accelerate's options");
  commands.app.add_subcommand("deepspeed",
                              "`teson deepspeed …`: teson torchrun with DeepSpeed's options");

  auto [keeper, python] =
      commands.add("keeper", "Internal: a node of `teson torchrun`", torchrun::run_keeper);
  keeper->group("")->add_option("python", *python)->required();
}

}  // namespace teson::apps
