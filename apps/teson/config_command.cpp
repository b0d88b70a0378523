#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "teson/job/config.h"

namespace teson::apps {
namespace {

struct ConfigArguments {
  bool explain = false;
  bool markdown = false;
  std::string file;
  std::vector<std::string> overrides;
};

Result<std::string> text_for(const ConfigArguments& arguments) {
  if (arguments.markdown) return job::configuration_page();
  if (arguments.explain) return job::explain_config(arguments.file);
  TESON_TRY(const auto config, load_job(arguments.file, arguments.overrides));
  return job::to_toml(config);
}

Result<void> run_config(const ConfigArguments& arguments) {
  return text_for(arguments).map([](const std::string& text) { fmt::print("{}", text); });
}

}  // namespace

void add_config(Commands& commands) {
  auto [command, arguments] = commands.add(
      "config", "Validate a configuration and print it with defaults, or explain keys", run_config);
  auto* file = command->add_option(
      "file", arguments->file,
      "TOML configuration; omit for the defaults. With --explain: a key or table");
  add_overrides(*command, arguments->overrides);
  auto* explain = command->add_flag(
      "--explain", arguments->explain,
      "Describe one key or all: meaning, default, range, and whether it may change on resume");
  auto* markdown =
      command->add_flag("--markdown", arguments->markdown,
                        "Print docs/reference/configuration.md; takes no other arguments");
  explain->excludes("--set");
  markdown->excludes(explain)->excludes("--set")->excludes(file);
}

}  // namespace teson::apps
