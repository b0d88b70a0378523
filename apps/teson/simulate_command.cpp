#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/base/counted.h"
#include "teson/base/file.h"
#include "teson/console/live_line.h"
#include "teson/console/terminal_text.h"
#include "teson/data/python_helper.h"
#include "teson/job/records.h"
#include "teson/job/run_folder.h"
#include "teson/reliability/comparison.h"
#include "teson/reliability/failure_model.h"
#include "teson/report/simulation_page.h"
#include "teson/report/timeline.h"

namespace teson::apps {
namespace {
namespace fs = std::filesystem;

using reliability::FailureModel;
using reliability::Job;

constexpr int hosts_max = 100'000;

struct SimulateArguments {
  std::optional<int> hosts;
  double days = 30;
  double percent = 0.05;
  FailureModel failures;
  std::string like;
  std::string time_format;
  std::optional<double> price;
  std::vector<std::string> strategies;
  std::string preset;
  std::uint64_t seed = 1;
  std::string output;
};

/// Of the hosts that fail in an hour.
std::string percent(double rate) {
  return rate < 1 ? fmt::format("{:.3g} %", 100 * rate) : fmt::format("{:.0f} %", 100 * rate);
}

std::string describe(const Job& job) {
  const double hours = hours_between_failures(job);
  return fmt::format(
      "{}, of which {} fail in an hour: a failure every {}", counted(job.hosts, "host"),
      percent(job.failures.rate),
      hours < 1 ? fmt::format("{:.1f} min", 60 * hours) : fmt::format("{:.2f} h", hours));
}

/// Of a run's folder, or from a list of failures.
Result<reliability::FailureHistory> read_history(const fs::path& path,
                                                 const std::optional<int>& hosts,
                                                 const std::string& time_format) {
  if (std::error_code code; fs::is_directory(path, code)) {
    const job::RunPaths paths{path};
    TESON_TRY(const job::Config config, job::load_config(paths.config()));
    TESON_TRY(auto events, job::read_event_records(paths.events()));
    return report::failure_history(report::make_timeline(std::move(events)),
                                   config.cluster.replicas);
  }
  if (!hosts)
    return fail(ErrorKind::invalid,
                "expected --hosts: how many the cluster had, in which so many "
                "failed");
  TESON_TRY(const std::string text, read_file(path));
  const nlohmann::json request{
      {"command", "failures"}, {"hosts", *hosts}, {"time_format", time_format}};
  TESON_TRY(const nlohmann::json read, data::PythonHelper("").call(request, text, {}));
  for (const auto& note : read.at("notes"))
    fmt::print(stderr, "note: {}\n", note.get<std::string>());
  reliability::FailureHistory history{.hosts = *hosts,
                                      .hours = read.at("hours").get<double>(),
                                      .has_time_of_day = read.at("has_time_of_day").get<bool>()};
  for (const auto& failure : read.at("failures"))
    history.failures.push_back({failure.at(0).get<double>(), failure.at(1).get<int>()});
  return history;
}

Result<void> learn(SimulateArguments& arguments) {
  const auto history = read_history(arguments.like, arguments.hosts, arguments.time_format);
  const auto fitted = history.and_then(reliability::fit);
  if (!fitted) return fail(fitted.error().in(arguments.like));
  arguments.failures = fitted->model;
  if (!arguments.hosts) arguments.hosts = history->hosts;
  const auto& model = fitted->model;
  fmt::print("{} in {}: {} of the hosts fail in an hour ({} to {}), {:.1f} at one blow{}\n",
             counted(history->failures.size(), "failure"),
             console::format_seconds(3600 * history->hours), percent(model.rate),
             percent(fitted->rate.low), percent(fitted->rate.high), model.burst,
             fitted->shape_is_known ? fmt::format("; shape {:.2f}", model.shape) : "");
  return {};
}

/// What AWS published about HyperPod on 10 April 2025, in the blog on machine learning: 10 million
/// hours of accelerators on 256 hosts with 8 each, at 5 dollars an hour.
Job hyperpod_job(SimulateArguments& arguments) {
  Job example{.hosts = 512};
  example.failures.rate = 0.0004;
  fmt::print("{}\n", describe(example));
  arguments.price = 8 * 5;
  return {.hosts = 256, .work = 10e6 / (256 * 8)};
}

Result<void> run_simulate(SimulateArguments arguments) {
  arguments.failures.rate = arguments.percent / 100;
  if (!arguments.like.empty()) TESON_TRY_VOID(learn(arguments));
  Job job{.hosts = arguments.hosts.value_or(256),
          .work = 24 * arguments.days,
          .failures = arguments.failures};
  if (!arguments.preset.empty()) job = hyperpod_job(arguments);
  if (job.failures.burst > job.hosts) {
    return fail(ErrorKind::invalid, fmt::format("--burst {:g}: the job has only {} hosts",
                                                job.failures.burst, job.hosts));
  }
  auto strategies = reliability::usual_strategies(job.hosts);
  if (!arguments.strategies.empty()) strategies.clear();
  for (const std::string& text : arguments.strategies) {
    TESON_TRY(auto strategy, reliability::parse_strategy(text, job.hosts));
    strategies.push_back(std::move(strategy));
  }
  const std::string summary =
      fmt::format("{}. Without failures the job takes {:.2f} days", describe(job), job.work / 24);
  fmt::print("{}\n", summary);
  if (!arguments.preset.empty()) {
    fmt::print(
        "\nAs published: no work is lost, and nothing fails during a recovery\n{}\n"
        "With failures at any time, and the work since the last checkpoint lost",
        console::format_table(
            reliability::compare_by_formula(job, strategies, arguments.price, arguments.seed), 1));
  }
  const auto table = reliability::compare(job, strategies, arguments.price, arguments.seed);
  fmt::print("\n{}", console::format_table(table, 1));
  if (arguments.output.empty()) return {};
  const auto useful = reliability::useful_by_size(job, strategies, arguments.seed);
  return write_page(arguments.output,
                    report::make_simulation_page(summary, table, useful, job.hosts));
}

}  // namespace

void add_simulate(Commands& commands) {
  auto [command, arguments] =
      commands.add("simulate", "Estimate what failures cost a job, and compare recovery strategies",
                   run_simulate);
  auto* hosts = command->add_option("--hosts", arguments->hosts, "Number of hosts; default: 256")
                    ->check(number_from(1, hosts_max));
  auto* days = command->add_option("--days", arguments->days, "Job duration without failures")
                   ->check(number_from(0.01, 3650.0))
                   ->capture_default_str();
  auto* failures =
      command
          ->add_option("--failures", arguments->percent,
                       "Percentage of hosts that fail per hour; typically 0.02 to 0.06")
          ->check(number_from(0.0001, 100.0))
          ->capture_default_str();
  auto* shape = command
                    ->add_option("--shape", arguments->failures.shape,
                                 "Weibull shape; below 1, a failed host tends to fail again soon")
                    ->check(number_from(0.2, 5.0))
                    ->capture_default_str();
  auto* burst = command
                    ->add_option("--burst", arguments->failures.burst,
                                 "Mean number of adjacent hosts that fail together")
                    ->check(number_from(1.0, 1000.0))
                    ->capture_default_str();
  auto* like =
      command
          ->add_option("--like", arguments->like,
                       "Fit --failures, --shape and --burst to a run directory, or to a table "
                       "(CSV, sacctmgr) with the time and host of each failure among --hosts")
          ->excludes(failures)
          ->excludes(shape)
          ->excludes(burst);
  command
      ->add_option("--time-format", arguments->time_format,
                   "How to read ambiguous times: the order of day, month and year, or "
                   "whether numbers are a spreadsheet's serial dates or seconds")
      ->check(CLI::IsMember({"dmy", "mdy", "seconds", "serial", "ymd"}))
      ->needs(like);
  auto* price = command->add_option("--price", arguments->price, "Dollars per host-hour")
                    ->check(number_from(0.0, 1e6));
  command
      ->add_option(
          "--strategy", arguments->strategies,
          "by-hand, hyperpod or groups, with optional parameters: groups:spares=4,repair=48h (also "
          "detect, replace, resume, checkpoint, stall, write, group, waves, transfer, load). "
          "Repeatable; "
          "default: all three")
      ->take_all()
      ->allow_extra_args(false);
  auto* preset = command
                     ->add_option("--preset", arguments->preset,
                                  "hyperpod: reproduce AWS's published HyperPod figures and "
                                  "compare them with the full simulation")
                     ->check(CLI::IsMember({"hyperpod"}));
  for (auto* option : {hosts, days, failures, shape, burst, like, price})
    preset->excludes(option);
  command->add_option("--seed", arguments->seed, "Random seed")->capture_default_str();
  command->add_option("-o,--output", arguments->output,
                      "Also write an HTML report with a plot over cluster size");
}

}  // namespace teson::apps
