#include <filesystem>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>

#include "apps/teson/commands.h"
#include "teson/base/file.h"
#include "teson/controller/admin/admin_client.h"
#include "teson/job/run_folder.h"
#include "teson/report/page.h"
#include "teson/report/prometheus.h"

namespace teson::apps {
namespace {
namespace fs = std::filesystem;

struct ReportArguments {
  std::vector<std::string> runs;
  std::string output;
  std::string prometheus;
};

Result<void> run_report(const ReportArguments& arguments) {
  std::vector<fs::path> runs;
  for (const std::string& run : arguments.runs) {
    TESON_TRY(const std::string job, controller::training_run(run));
    runs.emplace_back(job);
  }
  if (!arguments.prometheus.empty()) {
    if (runs.size() > 1)
      return fail(ErrorKind::invalid, "--prometheus: expected one run; write a file for each");
    TESON_TRY(const std::string text, report::prometheus_text(runs.front()));
    return write_file_atomic(arguments.prometheus, text);
  }
  TESON_TRY(const std::string page, report::make_page(runs, hosts::shell_command));
  fs::path output = arguments.output;
  if (output.empty()) {
    const fs::path own = job::RunPaths{runs.front()}.report();
    output = runs.size() == 1 ? own : own.filename();
  }
  return write_page(output, page);
}

}  // namespace

void add_report(Commands& commands) {
  auto [command, arguments] =
      commands.add("report",
                   "Write an HTML report with training curves, failures and a "
                   "time breakdown, or compare several runs",
                   run_report);
  command->add_option("runs", arguments->runs, "Run directories")->required();
  auto* output = command->add_option("-o,--output", arguments->output,
                                     "Output file; default: report.html in the run directory, or "
                                     "in the current one for several runs");
  command
      ->add_option(
          "--prometheus", arguments->prometheus,
          "Write Prometheus metrics to this file instead, for node_exporter's textfile collector")
      ->excludes(output);
}

}  // namespace teson::apps
