#include <algorithm>
#include <bit>
#include <cstdio>
#include <filesystem>
#include <optional>
#include <set>
#include <sstream>
#include <string>
#include <system_error>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/number_range.h"
#include "apps/teson/session_arguments.h"
#include "teson/base/append.h"
#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/hash.h"
#include "teson/controller/resolve/unseeded.h"
#include "teson/controller/session/check_script.h"
#include "teson/controller/session/debugging.h"
#include "teson/data/installed_python.h"
#include "teson/data/source_format.h"
#include "teson/data/text_reader.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/config_keys.h"
#include "teson/job/run_folder.h"
#include "teson/job/serves_calls.h"
#include "teson/job/summary.h"

namespace teson::apps {
namespace {

struct LaunchArguments : SessionArguments {
  const CLI::App* parser = nullptr;  ///< What it leaves unparsed is the script and its arguments.
  std::optional<int> replicas, shards, context_parallel, tensor_parallel, expert_parallel, lanes;
  bool is_module = false;
  bool check = false;
  bool debug = false;
  bool is_in_order = false;
  bool is_nondeterministic = false;
};

Result<void> check_command(const std::vector<std::string>& command, bool is_module) {
  if (command.empty())
    return fail(ErrorKind::invalid, "expected a script: teson launch [OPTIONS] SCRIPT [ARGS...]");
  const std::string& script = command.front();
  if (script.starts_with("--nproc") || script.starts_with("--num_processes")) {
    return fail(
        ErrorKind::invalid,
        "give --replicas N for N workers, and also --torchrun-ranks N for the global batch that a "
        "Trainer has on N processes");
  }
  if (script.starts_with('-')) {
    return fail(ErrorKind::invalid,
                "`teson launch` has no option {}; the script's own options follow its "
                "name, and --help lists ours",
                script.substr(0, script.find('=')));
  }
  // A console command is looked up by its Python, which may be in a container.
  if (is_module || script.find_first_of("./") == std::string::npos) return {};
  if (script.ends_with(".sh") || script.ends_with(".ipynb"))
    return fail(ErrorKind::invalid, "'{}' is not a Python script", script);
  if (std::error_code code; std::filesystem::is_regular_file(script, code)) return {};
  return fail(ErrorKind::invalid,
              "there is no script '{}'; name a Python file, without `python` before "
              "it, or give -m and a module",
              script);
}

// Whether a top-level key has a value, on its line or in a list or mapping below it.
bool turns_on(const std::string& key, const std::string& yaml) {
  const std::size_t at = yaml.find('\n' + key + ':');
  if (at == std::string::npos) return false;
  std::istringstream words(data::lower_case(yaml.substr(at + key.size() + 2)));
  std::string value;
  while (words >> value && value.starts_with('#'))
    std::getline(words, value);
  const std::set<std::string> off{"null", "~", "false", "[]", "''", "\"\""};
  const bool is_next_key = value.ends_with(':') && contains(words.str(), '\n' + value);
  return words && !is_next_key && !off.contains(value);
}

// Whether an option, or a YAML file among the arguments, turns sharding on.
bool asks_for_sharding(const std::vector<std::string>& command) {
  return std::ranges::any_of(command, [](const std::string& word) {
    if (word.starts_with("--fsdp") || word.starts_with("--deepspeed")) return true;
    if (!word.ends_with(".yaml") && !word.ends_with(".yml")) return false;
    const auto path = word.starts_with("--") ? word.substr(word.find('=') + 1) : word;
    std::string text = read_file(path).value_or("");
    text.replace(0, text.starts_with(data::byte_order_mark) ? data::byte_order_mark.size() : 0,
                 "\n");
    return turns_on("deepspeed", text) || turns_on("fsdp", text) || turns_on("fsdp_version", text);
  });
}

Result<void> check_libraries(const job::Config& config, const controller::SessionOptions& options) {
  const auto python = hosts::model_python(config);
  if (!python || options.on || options.hosts.container) return {};
  auto words = data::python_command("teson.launch.preflight", python->string());
  append(words, config.script.command);
  // A Python that does not work here may be meant for other hosts, whose workers check again.
  const std::string problem = hosts::output_of(words).value_or("");
  const std::size_t mark = problem.find("refused: ");
  if (mark == std::string::npos) return {};
  return fail(ErrorKind::invalid, problem.substr(problem.find(' ', mark) + 1));
}

// The first argument that names a file of settings, or nothing.
std::filesystem::path job_file(const std::vector<std::string>& command) {
  for (const std::string& word : command) {
    for (const char* suffix : {".yaml", ".yml", ".json", ".toml"}) {
      if (word.ends_with(suffix)) return word.substr(word.rfind('=') + 1);
    }
  }
  return {};
}

// The command's name goes to its first job file, and any other gets a run of its own.
void name_after_job_file(job::Config& config) {
  const std::string file = job_file(config.script.command);
  job::Config own = config;
  own.run.name += fmt::format("-{:08x}", hash64(file) >> 32);
  const auto first = read_file(job::RunPaths{job::run_dir(config)}.config());
  const bool is_taken = first && !contains(*first, '"' + file) && !contains(*first, '=' + file);
  if (is_taken || file_exists(job::run_dir(own))) config = own;
}

// No worker starts for a run that has ended, so none would notice the edit.
void warn_of_late_edit(const job::Config& config) {
  const auto file = job_file(config.script.command);
  const auto path = job::RunPaths{job::run_dir(config)}.summary();
  const auto summary = job::read_summary(path);
  std::error_code code;
  if (summary && summary->status == "completed" &&
      last_write_time(file, code) > last_write_time(path, code)) {
    fmt::print(stderr,
               "teson: '{}' was edited after this run had ended, which takes effect only with "
               "--rewind or --start-anew\n",
               file.string());
  }
}

Result<job::Config> script_job(LaunchArguments& arguments, std::vector<std::string> command) {
  if (!command.empty() && command.front() == "--") command.erase(command.begin());
  TESON_TRY_VOID(check_command(command, arguments.is_module));
  if (std::ranges::any_of(arguments.overrides,
                          [](auto& set) { return set.starts_with("script."); }))
    return fail(ErrorKind::invalid,
                "--set script.*: name the script itself, and give --torchrun-ranks");
  if (const auto gpus = static_cast<unsigned>(arguments.session.hosts.gpus_per_node);
      !arguments.replicas && std::has_single_bit(gpus) && asks_for_sharding(command)) {
    const int degree = arguments.context_parallel.value_or(arguments.tensor_parallel.value_or(1));
    const int shards = std::max(static_cast<int>(gpus) / degree, 1);
    arguments.overrides.insert(arguments.overrides.begin(),
                               fmt::format("cluster.shards={}", shards));
  }
  if (arguments.replicas)
    arguments.overrides.push_back(fmt::format("cluster.replicas={}", *arguments.replicas));
  if (arguments.shards)
    arguments.overrides.push_back(fmt::format("cluster.shards={}", *arguments.shards));
  if (const auto degree = arguments.context_parallel)
    arguments.overrides.push_back(fmt::format("cluster.context_parallel={}", *degree));
  if (const auto degree = arguments.tensor_parallel)
    arguments.overrides.push_back(fmt::format("cluster.tensor_parallel={}", *degree));
  if (const auto degree = arguments.expert_parallel)
    arguments.overrides.push_back(fmt::format("cluster.expert_parallel={}", *degree));
  std::vector<std::string> options;
  if (arguments.is_nondeterministic) {
    options.emplace_back("deterministic=false");
    arguments.overrides.emplace_back("cluster.audit_cost=0");
  }
  if (arguments.lanes) options.emplace_back("lanes=given");
  if (arguments.session.hosts.are_borrowed) options.emplace_back(job::serves_calls_option);
  if (!options.empty()) arguments.overrides.push_back("script.options=" + job::toml_value(options));
  if (arguments.check) arguments.session.hosts.variables.emplace_back("TESON_DETERMINISTIC=1");
  if (arguments.is_in_order) arguments.session.hosts.variables.emplace_back("TESON_IN_ORDER=1");
  settle(arguments);
  const std::string name = default_name(command.front(), arguments.is_module);
  if (arguments.is_module)
    command.insert(command.begin(), "-m");
  else if (!contains(command.front(), ".."))  // "./a.py" is "a.py"
    command.front() = std::filesystem::path(command.front()).lexically_normal().string();
  // The steps of a script say how many lanes they have, and it ends when it will.
  const std::string defaults = fmt::format(
      "run.name = \"{}\"\nscript.command = {}\nscript.lanes = {}\nbatch.lanes = 1024\n"
      "train.steps = {}\ncluster.replicas = 1\ntrain.seed = {}\n",
      name, job::toml_value(command), arguments.lanes.value_or(1), job::steps_unknown,
      arguments.session.hosts.are_borrowed ? job::Config().train.seed : controller::unseeded);
  TESON_TRY(auto config, job::parse_config(defaults, "the command line", arguments.overrides));
  if (!arguments.run_dir.empty()) config.run.dir = arguments.run_dir;
  if (config.run.dir.empty() && config.run.name == name) name_after_job_file(config);
  warn_of_late_edit(config);
  TESON_TRY_VOID(check_libraries(config, arguments.session));
  return config;
}

// The lines are comments, since they may follow a batch script.
Result<void> print_peak_memory(const job::Config& config) {
  if (config.cluster.workers_per_lane() > 1 || config.cluster.moves_tokens()) {
    fmt::print("# its memory is unknown, since the estimate covers only replicas and shards\n");
    return {};
  }
  TESON_TRY(const auto python, hosts::model_python(config));
  TESON_TRY(const auto folder, controller::make_temporary_folder("teson-dry-run"));
  auto words = data::python_command("teson.launch.dry_run.main", python.string());
  append(words, {folder.string(), std::to_string(config.cluster.replicas),
                 std::to_string(config.cluster.shards), std::to_string(config.script.lanes),
                 std::to_string(config.cluster.prefetch_mb.value_or(0))});
  append(words, config.script.command);
  std::fflush(stdout);
  const auto estimate = hosts::output_of(words);
  std::error_code code;
  std::filesystem::remove_all(folder, code);
  return estimate.map([](const std::string& text) { fmt::print("{}\n", text); });
}

Result<int> launch(LaunchArguments& arguments) {
  TESON_TRY(const auto config, script_job(arguments, arguments.parser->remaining()));
  if (arguments.debug) {
    TESON_TRY(const auto folder, controller::prepare_debugging(config, arguments.session));
    return fail(controller::exec_debugging(folder));
  }
  const controller::SessionOptions& options = arguments.session;
  if (arguments.check) return controller::check_script(config, options);
  TESON_TRY(const auto status, controller::run_session(config, options));
  // With --on or --container, the script and its Python may exist only there.
  if (options.dry_run && !options.on && !options.hosts.container)
    TESON_TRY_VOID(print_peak_memory(config));
  return status;
}

void add_layout(CLI::App* command, LaunchArguments* arguments) {
  command
      ->add_option("--replicas", arguments->replicas,
                   "Copies of the model, which share each step's microbatches; default: 1, or as "
                   "many as fill the nodes or requested GPUs. A new run's batch can grow with "
                   "them: see --torchrun-ranks")
      ->check(number_from(1, 1024));
  command
      ->add_option(
          "--shards", arguments->shards,
          "Workers in each replica, a power of two. They shard its parameters, gradients "
          "and optimizer state (FSDP). A new run's batch can grow with them: see --torchrun-ranks")
      ->check(number_from(1, 1024));
  command
      ->add_option("--context-parallel", arguments->context_parallel,
                   "Workers that split each sequence, a power of two. A replica then has this many "
                   "times --shards workers, and is sharded over all of them")
      ->check(number_from(1, 64));
  command
      ->add_option("--tensor-parallel", arguments->tensor_parallel,
                   "Workers that split each layer by the model's tp_plan, a power of two. It "
                   "multiplies the workers as --context-parallel does, and excludes that")
      ->check(number_from(1, 64));
  command
      ->add_option(
          "--expert-parallel", arguments->expert_parallel,
          "Shards among which tokens are sent to their experts, a divisor of --shards. The "
          "result does not depend on it")
      ->check(number_from(1, 1024));
  command
      ->add_option("--torchrun-ranks", arguments->lanes,
                   "Give a Trainer the global batch that it has under torchrun with this many "
                   "processes, by multiplying its gradient accumulation steps; default: 1, or a "
                   "new run's workers if it has fewer microbatches")
      ->check(number_from(1, 1 << 16));
}

}  // namespace

void add_launch(Commands& commands) {
  auto [command, arguments] =
      commands.add("launch",
                   "Run your own training script so that a failure loses no step: teson launch "
                   "[OPTIONS] SCRIPT [ARGS...]. Rerun the command to resume",
                   launch);
  arguments->parser = command;
  command->prefix_command();  // the script's arguments must reach it as they are
  command->add_flag("-m,--module", arguments->is_module, "SCRIPT is a module, as with python -m");
  add_layout(command, arguments);
  add_session_options(*command, *arguments);
  command->add_option("--stop-at", arguments->steps, "Checkpoint and stop after this step")
      ->type_name("STEP")
      ->check(number_from<std::int64_t>(1, 1'000'000'000'000));
  // These are other spellings, which the manual does not teach.
  command->get_option("--steps")->group("");
  command->add_option("--lanes", arguments->lanes)->check(number_from(1, 1 << 16))->group("");
  command->get_option("--dry-run")
      ->description(
          "Check the job, print what would be submitted or started, and estimate a worker's peak "
          "GPU memory by running the script's first microbatch on fake tensors");
  for (const char* list : {"--hosts", "--limits"})
    command->get_option(list)->allow_extra_args(false);
  command
      ->add_flag("--check", arguments->check,
                 "Run the first steps (--stop-at, default 8) on one worker, under plain python and "
                 "with a restart, and compare "
                 "the results")
      ->excludes("--nodes", "--hosts", "--on", "--dry-run", "--rewind", "--start-from", "--time");
  command
      ->add_flag("--no-deterministic", arguments->is_nondeterministic,
                 "Allow any kernel. No step is lost, but audits and repeatable bits are off")
      ->excludes("--check", "--deterministic");
  command
      ->add_flag(
          "--debug", arguments->debug,
          "Run the script in this one process, from the checkpoint at which it would resume, "
          "so that breakpoint() works and an exception stops in pdb. Saves nothing")
      ->excludes("--check", "--inject", "--time", "--on", "--dry-run");
  add_profiling(*command, arguments->session);
  command->add_flag("--in-order", arguments->is_in_order,
                    "Let every worker compute all microbatches, in order. That is exact even if "
                    "they depend on each other, but no faster than one worker");
  // It is hidden, since only spawn_replicated gives it.
  command->add_flag("--serve-calls", arguments->session.hosts.are_borrowed)->group("");
}

}  // namespace teson::apps
