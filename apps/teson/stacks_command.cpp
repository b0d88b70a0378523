#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/teson/commands.h"
#include "teson/base/json.h"
#include "teson/cluster/admin_client.h"

namespace teson::apps {

void add_stacks(CLI::App& app, int& status) {
  auto run = std::make_shared<std::string>();
  auto* command = app.add_subcommand(
      "stacks", "Print the Python and native stacks of a live run's ranks, the odd ones first");
  add_admin_run(*command, *run);
  command->callback([run, &status] {
    status = status_of([&]() -> Result<void> {
      const auto wait = std::chrono::minutes(1);
      TESON_TRY(const auto line, cluster::ask_admin(*run, R"({"what": "stacks"})", wait));
      return parse_json(line).map(
          [](const auto& json) { fmt::print("{}", json.value("stacks", "")); });
    }());
  });
}

}  // namespace teson::apps
