#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include "apps/teson/commands.h"
#include "teson/console/output.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/job/model_kind.h"

namespace teson::apps {
namespace {

struct GraphArguments {
  std::string file;
  std::string module = "model.layers.0";
  std::vector<std::string> without;
  std::vector<std::string> overrides;
};

Result<void> run_graph(const GraphArguments& arguments) {
  TESON_TRY(const auto config, load_job(arguments.file, arguments.overrides));
  TESON_TRY(const auto resolved, controller::resolve_job(config, {controller::Purpose::graph}));
  if (const auto& error = resolved->base_model_error)
    console::tell_message("this shows [model], not train.init_from: " + error->message, "warning");
  TESON_TRY_VOID(job::require(resolved->config, job::Feature::graph_command));
  return fail(exec_worker({"graph", job::to_toml(resolved->config), arguments.module,
                           fmt::format("{}", fmt::join(arguments.without, ","))}));
}

}  // namespace

void add_graph(Commands& commands) {
  auto [command, arguments] = commands.add(
      "graph", "Print a module's forward and backward graph, before and after compiler passes",
      run_graph);
  command->add_option("file", arguments->file, "TOML configuration")->required();
  command->add_option("--module", arguments->module, "Fully qualified module name")
      ->capture_default_str();
  command->add_option("--without", arguments->without, "Compiler passes to skip, comma-separated")
      ->delimiter(',');
  add_overrides(*command, arguments->overrides);
}

}  // namespace teson::apps
