#include <chrono>
#include <cstdio>
#include <string>
#include <thread>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <unistd.h>

#include "apps/teson/commands.h"
#include "teson/console/output.h"
#include "teson/controller/admin/admin_client.h"
#include "teson/controller/telemetry/ps_text.h"
#include "teson/report/progress.h"

namespace teson::apps {
namespace {

using namespace std::chrono_literals;

constexpr Duration answer_wait = 5s;
constexpr Duration watch_interval = 1s;

struct PsArguments {
  std::string run;
  bool json = false;
  bool watch = false;
};

Result<std::string> look(const PsArguments& arguments) {
  TESON_TRY(auto answer, controller::ask_admin(arguments.run, R"({"what": "ps"})", answer_wait));
  if (arguments.json) return answer + "\n";
  TESON_TRY(const std::string processes, controller::ps_text(answer));
  std::string text = report::progress_text({arguments.run}) + processes;
  for (const auto& [name, run] : controller::replicated_runs(arguments.run)) {
    const auto own = look({.run = run});
    text += fmt::format("\nreplicated actor {}, in '{}'\n{}", name, run,
                        own ? *own : own.error().message + "\n");
  }
  return text;
}

Result<void> run_ps(const PsArguments& arguments) {
  const bool redraw = arguments.watch && !arguments.json && ::isatty(STDOUT_FILENO) != 0;
  bool seen = false;
  while (true) {
    const auto text = look(arguments);
    if (!text) {
      // Whoever watches has seen it end.
      if (!seen || text.error().kind != ErrorKind::disconnected) return fail(text.error());
      console::tell(fmt::format("{}\n", text.error().message));
      return {};
    }
    fmt::print("{}{}", redraw ? "\x1b[H\x1b[2J" : "", *text);
    if (!arguments.watch) return {};
    if (!arguments.json && !redraw) fmt::print("\n");
    if (std::fflush(stdout) != 0) return {};
    seen = true;
    std::this_thread::sleep_for(watch_interval);
  }
}

}  // namespace

void add_ps(Commands& commands) {
  auto [command, arguments] = commands.add(
      "ps", "Show a live run's step, newest checkpoint, hosts, processes and actors", run_ps);
  add_admin_run(*command, arguments->run);
  command->add_flag("--json", arguments->json, "Print one line of JSON (docs/formats/admin.md)");
  command->add_flag("--watch", arguments->watch, "Refresh every second until the run ends");
}

}  // namespace teson::apps
