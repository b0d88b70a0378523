#include <cstdlib>
#include <string>

#include <CLI/CLI.hpp>

#include "apps/teson/commands.h"
#include "teson/hosts/worker_program.h"

namespace teson::apps {
namespace {

struct WorkerArguments {
  std::string config;
  bool is_profiled = false;
};

Result<void> become_worker(const WorkerArguments& arguments) {
  TESON_TRY(const job::Config config, job::parse_config(arguments.config, "the controller's job"));
  TESON_TRY(auto worker, hosts::worker_program(config, arguments.is_profiled));
  for (const auto& [name, value] : worker.environment)
    ::setenv(name.c_str(), value.c_str(), 1);
  worker.arguments.insert(worker.arguments.begin(), worker.program.string());
  return fail(exec_program(worker.arguments));
}

}  // namespace

// It has no group, and so is not listed: see hosts::contained_worker_program.
void add_worker(Commands& commands) {
  auto [command, arguments] =
      commands.add("worker", "Internal: becomes a worker of this installation", become_worker);
  command->group("");
  command->add_option("config", arguments->config, "The resolved job, as TOML")->required();
  command->add_flag("--profiled", arguments->is_profiled, "The run is profiled");
}

}  // namespace teson::apps
