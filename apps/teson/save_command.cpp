#include <chrono>
#include <filesystem>
#include <string>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/teson/commands.h"
#include "teson/base/json.h"
#include "teson/base/url.h"
#include "teson/controller/admin/admin_client.h"
#include "teson/controller/storage/named_checkpoints.h"
#include "teson/job/run_folder.h"

namespace teson::apps {
namespace {

// It takes a step and a write, and perhaps a restart. Ctrl-C ends the wait.
constexpr Duration checkpoint_wait = std::chrono::days(7);

struct SaveArguments {
  std::string run;
  std::string name;
};

// A job that ends meanwhile has saved at its stop, if it could.
Result<std::string> ask_for_checkpoint(const std::string& run) {
  TESON_TRY(const auto config, job::load_config(job::RunPaths{run}.config()));
  if (config.script.torchrun || is_url(config.checkpoint.dir)) return run;  // It will be refused.
  const auto line = controller::ask_admin(run, R"({"what": "checkpoint"})", checkpoint_wait);
  if (!line && line.error().kind == ErrorKind::disconnected) return run;
  return line.and_then([](const std::string& text) { return parse_json(text); })
      .map([](const nlohmann::json& json) { return json.value("checkpoint", std::string()); });
}

Result<void> save_under_name(const SaveArguments& arguments) {
  TESON_TRY_VOID(controller::check_checkpoint_name(arguments.name));
  TESON_TRY(const std::string run, controller::training_run(arguments.run));
  TESON_TRY(const std::string wanted, controller::is_running(run).value_or(false)
                                          ? ask_for_checkpoint(run)
                                          : Result<std::string>(run));
  TESON_TRY(const auto found, controller::find_checkpoint(wanted));
  if (found.run.empty()) return fail(ErrorKind::invalid, "'{}' belongs to no run", wanted);
  TESON_TRY_VOID(controller::keep_checkpoint(
      found.entry.path, controller::folder_of_name(found.run, arguments.name)));
  fmt::print("step {} is kept as {}:{}\n", found.entry.id.step, found.run.string(), arguments.name);
  return {};
}

}  // namespace

void add_save(Commands& commands) {
  auto [command, arguments] = commands.add(
      "save", "Keep a checkpoint under a name, for --start-from and teson export", save_under_name);
  command
      ->add_option("run", arguments->run,
                   "Run directory. A run that is training saves after its present step, and a "
                   "stopped one gives its newest checkpoint. RUN:STEP names an earlier one")
      ->required();
  command->add_option("name", arguments->name, "The name; an earlier checkpoint loses it")
      ->required();
}

}  // namespace teson::apps
