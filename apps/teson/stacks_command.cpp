#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/teson/commands.h"
#include "teson/base/json.h"
#include "teson/controller/admin/admin_client.h"

namespace teson::apps {

namespace {

Result<void> print_stacks(const std::string& run) {
  const auto wait = std::chrono::minutes(1);
  TESON_TRY(const std::string job, controller::training_run(run));
  TESON_TRY(const auto line, controller::ask_admin(job, R"({"what": "stacks"})", wait));
  return parse_json(line).map([](const auto& json) { fmt::print("{}", json.value("stacks", "")); });
}

}  // namespace

void add_stacks(Commands& commands) {
  auto [command, run] = commands.add(
      "stacks", "Print the Python and native stacks of a live run's ranks, the odd ones first",
      print_stacks);
  add_admin_run(*command, *run);
}

}  // namespace teson::apps
