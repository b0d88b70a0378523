#include "teson/report/page.h"

#include <algorithm>
#include <cmath>
#include <fstream>
#include <map>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/enum_name.h"
#include "teson/base/file_exists.h"
#include "teson/base/json.h"
#include "teson/console/live_line.h"
#include "teson/job/config_keys.h"
#include "teson/job/logged_metrics.h"
#include "teson/job/origin.h"
#include "teson/job/public_config.h"
#include "teson/job/records.h"
#include "teson/job/run_folder.h"
#include "teson/job/serves_calls.h"
#include "teson/job/spikes.h"
#include "teson/job/summary.h"
#include "teson/job/update_numbers.h"
#include "teson/report/curve.h"
#include "teson/report/html.h"
#include "teson/report/page_parts.h"
#include "teson/report/progress.h"

namespace teson::report {
namespace {
namespace fs = std::filesystem;

using job::EventKind;
using Json = nlohmann::ordered_json;

constexpr std::size_t points_of_all_runs = 4000;
constexpr std::size_t points_of_a_run = 1000;
constexpr std::size_t failures_max = 1000;
constexpr std::size_t spikes_max = 100;
/// Into which the time of a run is cut where people see how many replicas trained.
constexpr std::size_t time_parts = 400;

struct Run {
  fs::path folder;
  job::Config config;
  std::vector<job::StepRecord> steps;
  std::vector<job::EventRecord> events;
  std::optional<job::Summary> summary;
  std::optional<job::Origin> origin;
  Timeline timeline;
  job::UpdateNumbers updates;  ///< The page shows these numbers. `steps` and `events` have them.
};

Result<Run> read_run(const fs::path& folder) {
  Run run{folder};
  const job::RunPaths paths{folder};

  if (!file_exists(paths.config()))
    return fail(ErrorKind::invalid, fmt::format("'{}' is not the folder of a run: it has no "
                                                "config.toml",
                                                folder.string()));
  TESON_TRY(run.config, job::load_config(paths.config()));
  TESON_TRY(run.steps, job::read_step_records(paths.metrics()));
  TESON_TRY(run.events, job::read_event_records(paths.events()));
  // While a resumed run goes on, the summary is still that of the session before.
  bool is_open = false;
  for (const auto& event : run.events) {
    if (event.kind == EventKind::started) is_open = true;
    if (event.kind == EventKind::finished) is_open = false;
  }
  if (auto summary = job::read_summary(paths.summary()); summary && !is_open)
    run.summary = std::move(*summary);
  // Steps beyond were lost and not done again.
  while (run.summary && !run.steps.empty() && run.steps.back().step > run.summary->steps)
    run.steps.pop_back();
  run.origin = job::read_origin(paths);
  run.timeline = timeline_so_far(paths, run.events);
  run.updates = job::UpdateNumbers(run.steps);
  run.updates.renumber(run.steps);
  run.updates.renumber(run.events);
  // A job is named after its file, which a branch shares with its origin, and all actors share.
  if (run.origin || job::serves_calls(run.config))
    run.config.run.name = fs::weakly_canonical(folder).filename().string();
  return run;
}

// Five digits are more than a screen shows.
Json number(double value) {
  return std::isfinite(value) ? Json(std::strtod(fmt::format("{:.5g}", value).c_str(), nullptr))
                              : Json();
}
Json number(const std::optional<double>& value) {
  return number(value.value_or(NAN));
}
// For what the terminal prints too, which rounding twice might change.
Json exact(const std::optional<double>& value) {
  return value ? Json(*value) : Json();
}
Json numbers(const std::vector<double>& values) {
  Json list = Json::array();
  for (const double value : values)
    list.push_back(number(value));
  return list;
}

Json curve_of(const std::vector<StepValue>& values, std::size_t points) {
  const Curve curve = thin_out(values, points);
  Json json = {{"steps", curve.steps}, {"mean", numbers(curve.mean)}};
  if (!curve.mean.empty()) json["mean"].back() = exact(curve.mean.back());
  if (curve.low == curve.high) return json;
  json["low"] = numbers(curve.low);
  json["high"] = numbers(curve.high);
  return json;
}

std::vector<StepValue> values_of(const Run& run, const job::StepMetric& metric) {
  std::vector<StepValue> values;
  values.reserve(run.steps.size());
  for (const auto& step : run.steps)
    if (metric.is_in(step)) values.push_back({step.step, step.*metric.field});
  return values;
}

std::vector<StepValue> validation_of(const Run& run) {
  std::map<std::int64_t, double> by_step;
  for (const auto& event : run.events) {
    if (event.kind == EventKind::evaluation && event.step && event.loss)
      by_step[*event.step] = *event.loss;
    if (event.kind == EventKind::rewound && event.step)
      by_step.erase(by_step.upper_bound(*event.step), by_step.end());
  }
  std::vector<StepValue> values;
  for (const auto& [step, loss] : by_step)
    values.push_back({step, loss});
  return values;
}

// What a Trainer has logged, or a replicated actor has given to log_metrics. An actor's values of
// one step give their mean. A Trainer's value replaces those from before a rollback or a rewind.
Json logged_of(const Run& run, std::size_t points) {
  std::map<std::string, std::map<std::int64_t, std::pair<double, int>>> sums;
  std::ifstream file(job::logged_metrics_path({run.folder}));
  for (std::string text; std::getline(file, text);) {
    const auto line = job::parse_logged_metrics(text);
    if (!line) continue;  // The last one may be unfinished.
    for (const auto& [name, value] : line->values) {
      auto& by_step = sums[name];
      if (!line->is_of_call) by_step.erase(by_step.lower_bound(line->step), by_step.end());
      auto& [sum, count] = by_step[line->step];
      sum += value;
      ++count;
    }
  }
  Json curves = Json::array();
  for (const auto& [name, by_step] : sums) {
    std::vector<StepValue> values;
    for (const auto& [step, total] : by_step)
      values.push_back({step, total.first / total.second});
    curves.push_back(Json::array({name, curve_of(values, points)}));
  }
  return curves;
}

Json spikes_of(const Run& run, ShellCommand shell_command) {
  const auto value = [](const job::Spike::Value& each) {
    return Json{
        {"found", number(each.found)}, {"usual", number(each.usual)}, {"high", each.is_high}};
  };
  const std::string folder =
      (run.folder.string().starts_with('-') ? "./" : "") + run.folder.string();
  const auto spikes = job::find_spikes(run.steps);
  Json latest = Json::array();
  for (const job::Spike& spike : std::span(spikes).last(std::min(spikes.size(), spikes_max))) {
    const std::string step = std::to_string(spike.step);
    latest.push_back({{"step", spike.step},
                      {"loss", value(spike.loss)},
                      {"gradient_norm", value(spike.gradient_norm)},
                      {"command", shell_command({"teson", "replay", folder, "--step", step})}});
  }
  return {{"total", spikes.size()}, {"latest", std::move(latest)}};
}

// The figures that the terminal prints too: the summary's once there is one, and in its format.
Json headline_of(const Run& run) {
  job::Summary summary = run.summary.value_or(job::Summary{});
  if (!run.summary && !run.steps.empty()) {
    summary.tokens = run.steps.back().tokens;
    double tokens = 0, seconds = 0;
    for (const auto& step : run.steps) {
      summary.loss_last = step.loss;
      tokens += step.tokens_per_s * step.seconds;
      seconds += step.seconds;
    }
    summary.tokens_per_s = tokens / seconds;
    if (const auto losses = validation_of(run); !losses.empty())
      summary.val_loss = losses.back().value;
  }
  const auto loss = [](const std::optional<double>& value) {
    return value && std::isfinite(*value) ? fmt::format("{:.4f}", *value) : "–";
  };
  const auto count = [&](double value) {
    return summary.tokens > 0 ? console::format_count(value) : "–";
  };
  const std::string time = summary.seconds < 60 ? fmt::format("{:.1f} s", summary.seconds)
                                                : console::format_seconds(summary.seconds);
  return {{"loss", loss(summary.loss_last)},
          {"validation", loss(summary.val_loss)},
          {"tokens", count(static_cast<double>(summary.tokens))},
          {"tokens_per_s", count(summary.tokens_per_s)},
          {"seconds", run.summary ? Json(time) : Json()}};
}

Json rewinds_of(const Run& run) {
  Json rewinds = Json::array();
  for (const auto& event : run.events) {
    if (event.kind != EventKind::rewound || !event.step) continue;
    rewinds.push_back(
        {{"step", *event.step}, {"time", job::iso_time(event.wall_ns)}, {"changes", event.cause}});
  }
  return rewinds;
}

// The step after which a branch has left the run that it comes from.
Json origins_of(const Run& run) {
  if (!run.origin) return Json::array();
  const auto& [step, from, argument] = *run.origin;
  return Json::array({Json{{"step", run.updates.at(step)},
                           {"time", ""},
                           {"changes", from.empty() ? argument : from.string()}}});
}

Json audits_of(const Run& run) {
  std::int64_t clean = 0;
  Json failed = Json::array();
  for (const auto& event : run.events) {
    if (event.kind != EventKind::audit || !event.step) continue;
    if (event.cause == "clean") {
      ++clean;
    } else {
      failed.push_back(
          {{"step", *event.step}, {"time", job::iso_time(event.wall_ns)}, {"found", event.cause}});
    }
  }
  return {{"clean", clean}, {"failed", std::move(failed)}};
}

// Over the steps for which it is known.
Json median_of(const Run& run, const job::StepMetric& metric) {
  std::vector<double> values;
  for (const StepValue& each : values_of(run, metric))
    values.push_back(each.value);
  return number(job::quantile(std::move(values), 0.5));
}

Json figures_of(const Timeline& timeline, int replicas) {
  const FailureFigures figures = failure_figures(timeline, replicas);
  const auto phase = [](const FailureFigures::Phase& times) {
    return Json{exact(times.median), exact(times.most), exact(times.slowest)};
  };
  return {{"between", number(figures.seconds_between)},
          {"between_low", number(figures.between.low)},
          {"between_high", number(figures.between.high)},
          {"replica_hour", number(figures.for_replica_hour)},
          {"host_hour", number(figures.for_host_hour)},
          {"worst_hosts", figures.worst_hosts},
          {"detect", phase(figures.detect_ms)},
          {"reconfigure", phase(figures.reconfigure_ms)},
          {"commit", phase(figures.commit_ms)},
          {"rejoin", phase(figures.rejoin_ms)}};
}

Json time_of(const Run& run) {
  const Timeline& timeline = run.timeline;
  Json sessions = Json::array();
  for (const auto& session : timeline.sessions)
    sessions.push_back({number(session.begin), number(session.training), number(session.end)});
  Json failures = Json::array();
  for (const auto& failure :
       std::span(timeline.failures).last(std::min(timeline.failures.size(), failures_max))) {
    failures.push_back({{"replica", failure.replica},
                        {"cause", failure.cause},
                        {"resume", failure.resume},
                        {"host", failure.host},
                        {"evidence", failure.evidence},
                        {"steps_lost", failure.steps_lost},
                        {"seconds_lost", number(failure.seconds_lost)},
                        {"step", run.updates.at(failure.step)},
                        {"at", number(failure.at)},
                        {"back", number(failure.back)},
                        {"detect", exact(failure.detect_ms)},
                        {"reconfigure", exact(failure.reconfigure_ms)},
                        {"commit", exact(failure.commit_ms)},
                        {"rejoin", exact(failure.rejoin_ms)}});
  }
  int hosts = 0;
  for (const auto& session : timeline.sessions)
    hosts = std::max(hosts, session.hosts);
  Json shares = Json::array();
  const int replicas = run.config.cluster.replicas;
  for (const auto& [part, seconds] : timeline.time.parts()) {
    if (seconds < 0.001) continue;  // events are timed in milliseconds
    shares.push_back({{"what", enum_name(part)},
                      {"seconds", number(seconds)},
                      {"lost", part >= TimePart::detection}});
  }
  return {{"seconds", number(timeline.seconds())},
          {"replicas", replicas},
          {"goodput", exact(timeline.time.goodput())},
          {"hosts", hosts},
          {"fewest", fewest_replicas(timeline, time_parts)},
          {"sessions", std::move(sessions)},
          {"failures", std::move(failures)},
          {"failures_total", timeline.failures.size()},
          {"figures", figures_of(timeline, replicas)},
          {"shares", std::move(shares)}};
}

// Only a script knows its length.
std::int64_t steps_planned(const Run& run) {
  if (!job::is_script(run.config)) return run.config.train.steps;
  return std::max(run.summary ? run.updates.at(run.summary->steps_planned) : 0,
                  run.steps.empty() ? 0 : run.steps.back().step);
}

Json run_json(const Run& run, std::size_t points, ShellCommand shell_command) {
  Json json = {{"name", run.config.run.name},
               {"folder", run.folder.string()},
               {"status", run.summary ? run.summary->status : "not finished"},
               {"steps_planned", steps_planned(run)}};
  if (!run.steps.empty()) json["steps"] = run.steps.back().step;
  if (!run.summary) {
    const SavedStep saved = newest_checkpoint(run.events);
    json["live"] = {{"written", wall_ns() / 1'000'000'000},
                    {"step", saved.step},
                    {"saved", saved.seconds},
                    {"kind", saved.kind}};
  }
  json["is_torchrun"] = run.config.script.torchrun;
  json["counts_samples"] = run.config.batch.sequence_length == 1;
  for (const job::StepMetric& metric : job::step_metrics) {
    json[metric.name] =
        metric.has_curve ? curve_of(values_of(run, metric), points) : median_of(run, metric);
    if (metric.has_curve) json["curves"].push_back(metric.name);
  }
  json["validation"] = curve_of(validation_of(run), points_of_a_run);
  if (Json logged = logged_of(run, points); !logged.empty()) json["logged"] = std::move(logged);
  json["headline"] = headline_of(run);
  json["spikes"] = spikes_of(run, shell_command);
  json["rewinds"] = rewinds_of(run);
  json["origins"] = origins_of(run);
  json["audits"] = audits_of(run);
  json["time"] = time_of(run);
  return json;
}

// Folders differ in any case.
bool is_of_interest(const job::ConfigKey& key) {
  return key.table() != "run" && key.name != "checkpoint.dir" && key.name != "data.prepared";
}

Json differences(const std::vector<Run>& runs) {
  Json rows = Json::array();
  for (const auto& key : job::config_keys()) {
    if (!is_of_interest(key)) continue;
    std::vector<std::string> values;
    for (const Run& run : runs)
      values.push_back(job::toml_value(key.read(job::public_config(run.config))));
    if (std::ranges::count(values, values[0]) < std::ssize(values))
      rows.push_back({{"key", key.name}, {"values", values}});
  }
  return rows;
}

// Runs that share a name are shown by their folders.
void name_apart(std::vector<Run>& runs) {
  std::map<std::string, int> counts;
  for (const Run& run : runs)
    ++counts[run.config.run.name];
  for (Run& run : runs) {
    if (counts[run.config.run.name] > 1) run.config.run.name = run.folder.string();
  }
}

}  // namespace

Result<std::string> make_page(const std::vector<fs::path>& folders, ShellCommand shell_command) {
  std::vector<Run> runs;
  for (const fs::path& folder : folders) {
    TESON_TRY(auto run, read_run(folder));
    runs.push_back(std::move(run));
  }
  name_apart(runs);
  const std::size_t points =
      std::clamp<std::size_t>(points_of_all_runs / runs.size(), 100, points_of_a_run);
  Json data = {{"runs", Json::array()}, {"differences", differences(runs)}};
  for (const Run& run : runs)
    data["runs"].push_back(run_json(run, points, shell_command));
  if (runs.size() == 1)
    data["configuration"] = job::to_toml(job::public_config(runs.front().config));
  return make_html(dump_json(data), page_js);
}

}  // namespace teson::report
