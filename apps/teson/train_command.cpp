#include <string>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/session_arguments.h"
#include "teson/controller/session/debugging.h"
#include "teson/job/parallel_rules.h"

namespace teson::apps {
namespace {

struct TrainArguments : SessionArguments {
  std::string file;
  bool debug = false;
  bool debug_folder = false;  ///< for teson.train(debug=True), which then takes the steps itself
  bool debug_graph = false;
};

Result<int> debug_job(const job::Config& config, const TrainArguments& arguments) {
  const auto folder = controller::prepare_debugging(config, arguments.session);
  if (!folder && folder.error().kind == ErrorKind::aborted) return ExitStatus::interrupted;
  if (!folder) return fail(folder.error());
  if (!arguments.debug_folder) return fail(controller::exec_debugging(*folder));
  fmt::print("{}\n", folder->string());
  return ExitStatus::done;
}

Result<int> run_train(TrainArguments& arguments) {
  settle(arguments);
  // Before signals are taken: it may come from a pipe, and Ctrl-C must end the wait for that.
  TESON_TRY(auto config, load_job(arguments.file, arguments.overrides));
  if (!arguments.run_dir.empty()) config.run.dir = arguments.run_dir;
  if (arguments.debug || arguments.debug_folder) return debug_job(config, arguments);
  if (arguments.debug_graph) {
    if (const std::string key = job::model_parallel_key(config.cluster); !key.empty())
      return fail(ErrorKind::invalid, "--debug-graph runs the whole model: set {} = 1", key);
    config.train.engine = job::EngineKind::debug;
  }
  return controller::run_session(config, arguments.session);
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

}  // namespace

void add_train(Commands& commands) {
  auto [command, arguments] = commands.add(
      "train",
      "Train a model; rerun the command to resume from the latest checkpoint. Ctrl-C and SIGTERM "
      "checkpoint and stop after the current step; SIGUSR1 and SIGUSR2 checkpoint and continue",
      run_train);
  command->add_option("file", arguments->file, "TOML configuration (see teson config --explain)")
      ->required();
  add_session_options(*command, *arguments);
  add_debugging(*command, *arguments);
  add_profiling(*command, arguments->session);
}

}  // namespace teson::apps
