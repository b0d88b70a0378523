#include <chrono>
#include <string>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/teson/commands.h"
#include "teson/base/json.h"
#include "teson/controller/admin/admin_client.h"

namespace teson::apps {
namespace {

// A replicated actor takes steps only when it is called. Ctrl-C ends the wait.
constexpr Duration profile_wait = std::chrono::days(7);

Result<void> print_profile(const std::string& run) {
  TESON_TRY(const std::string job, controller::training_run(run));
  TESON_TRY(const auto line, controller::ask_admin(job, R"({"what": "profile"})", profile_wait));
  TESON_TRY(const auto json, parse_json(line));
  fmt::print("{}", json.value("profile", ""));
  return {};
}

}  // namespace

void add_profile(Commands& commands) {
  auto [command, run] = commands.add(
      "profile",
      "Record three steps of all workers of a running job, and print where the time goes",
      print_profile);
  command->add_option("run", *run, "Run directory")->required();
}

}  // namespace teson::apps
