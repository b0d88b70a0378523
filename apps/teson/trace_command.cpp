#include <string>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/base/counted.h"
#include "teson/base/file.h"
#include "teson/controller/admin/admin_client.h"

namespace teson::apps {
namespace {

/// For what the trace takes beside its time: telling the processes, gathering, sending.
constexpr double extra_seconds = 30;

struct TraceArguments {
  std::string run;
  double seconds = 5;
  std::string output = "trace.json";
};

/// What was written, for people. Found by the text of the slices: a trace may be large.
std::string describe(std::string_view trace) {
  std::size_t handlers = 0;
  constexpr std::string_view mark = R"("cat":"handler")";
  for (auto at = trace.find(mark); at != std::string_view::npos; at = trace.find(mark, at + 1))
    ++handlers;
  return fmt::format("{} handled", counted(handlers, "message"));
}

Result<void> run_trace(const TraceArguments& arguments) {
  const auto request = nlohmann::json{{"what", "trace"}, {"seconds", arguments.seconds}}.dump();
  const auto wait = from_seconds(arguments.seconds + extra_seconds);
  TESON_TRY(const std::string trace, controller::ask_admin(arguments.run, request, wait));
  if (arguments.output == "-") {
    fmt::print("{}\n", trace);
    return {};
  }
  TESON_TRY_VOID(write_file_atomic(arguments.output, trace + "\n"));
  fmt::print("wrote '{}': {} in {:g} s; open it at https://ui.perfetto.dev\n", arguments.output,
             describe(trace), arguments.seconds);
  return {};
}

}  // namespace

void add_trace(Commands& commands) {
  auto [command, arguments] =
      commands.add("trace",
                   "Record a live run's actor messages and handlers as a Chrome "
                   "trace, for https://ui.perfetto.dev",
                   run_trace);
  add_admin_run(*command, arguments->run);
  command->add_option("--seconds", arguments->seconds, "Recording duration")
      ->check(number_from(0.001, 60.0))
      ->capture_default_str();
  command->add_option("-o,--output", arguments->output, "Output file; - for stdout")
      ->capture_default_str();
}

}  // namespace teson::apps
