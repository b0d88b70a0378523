#include "teson/job/summary.h"

#include <algorithm>
#include <cmath>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/file.h"
#include "teson/base/json.h"
#include "teson/console/live_line.h"
#include "teson/console/python_caller.h"
#include "teson/console/terminal_text.h"

namespace teson::job {
namespace {

using Json = nlohmann::ordered_json;

constexpr std::size_t summary_bytes_max = 64 << 20;
constexpr std::size_t cause_columns_max = 40;
constexpr const char* no_data = "–";

Json number(const std::optional<double>& value) {
  return value && std::isfinite(*value) ? Json(*value) : Json();
}

Json to_json_value(const FailureRow& row) {
  return {{"replica", row.replica},
          {"cause", row.cause},
          {"step", row.step},
          {"injected", row.injected},
          {"detect_ms", number(row.detect_ms)},
          {"fence_ms", number(row.fence_ms)},
          {"reconfigure_ms", number(row.reconfigure_ms)},
          {"commit_ms", number(row.commit_ms)},
          {"rejoin_ms", number(row.rejoin_ms)}};
}

FailureRow read_failure(const nlohmann::json& json, JsonFields& summary) {
  JsonFields fields(json, summary, "failures.");
  FailureRow row;
  row.replica = fields.whole<int>("replica");
  row.cause = fields.text("cause");
  row.step = fields.whole<std::int64_t>("step");
  row.injected = fields.flag("injected");
  row.detect_ms = fields.optional_real("detect_ms");
  row.fence_ms = fields.optional_real("fence_ms");
  row.reconfigure_ms = fields.optional_real("reconfigure_ms");
  row.commit_ms = fields.optional_real("commit_ms");
  row.rejoin_ms = fields.optional_real("rejoin_ms");
  return row;
}

std::string shown(const std::optional<double>& value, int digits) {
  if (!value) return no_data;
  return std::isfinite(*value) ? fmt::format("{:.{}f}", *value, digits) : "not finite";
}

using Row = std::vector<std::string>;

using Phase = std::optional<double> FailureRow::*;
constexpr Phase phases[] = {&FailureRow::detect_ms, &FailureRow::reconfigure_ms,
                            &FailureRow::commit_ms, &FailureRow::rejoin_ms};

Row phase_summary(const std::vector<FailureRow>& failures, const char* name, double q) {
  Row row = {name, "", "", ""};
  for (const Phase phase : phases) {
    std::vector<double> values;
    for (const FailureRow& failure : failures) {
      if (failure.*phase) values.push_back(*(failure.*phase));
    }
    row.push_back(shown(quantile(std::move(values), q), 1));
  }
  return row;
}

std::string format_failures(const std::vector<FailureRow>& failures, std::size_t rows_max) {
  std::vector<Row> rows = {{"#", "cause", "replica", "after step", "detect ms", "reconfigure ms",
                            "first commit ms", "rejoin ms"}};
  for (std::size_t i = 0; i < std::min(failures.size(), rows_max); ++i) {
    const FailureRow& failure = failures[i];
    const std::string cause =
        console::printable(failure.cause) + (failure.injected ? " (injected)" : "");
    Row row = {fmt::format("{}", i + 1), console::truncate_to_width(cause, cause_columns_max),
               fmt::format("{}", failure.replica), fmt::format("{}", failure.step)};
    for (const Phase phase : phases)
      row.push_back(shown(failure.*phase, 1));
    rows.push_back(std::move(row));
  }
  if (failures.size() > 1) {
    rows.push_back(phase_summary(failures, "p50", 0.5));
    rows.push_back(phase_summary(failures, "max", 1.0));
  }
  std::string text = console::format_table(rows, 2);
  if (failures.size() > rows_max)
    text += fmt::format("  and {} more in events.jsonl\n", failures.size() - rows_max);
  return text;
}

}  // namespace

std::optional<double> quantile(std::vector<double> values, double q) {
  if (values.empty()) return std::nullopt;
  std::sort(values.begin(), values.end());
  const double rank = std::ceil(std::clamp(q, 0.0, 1.0) * static_cast<double>(values.size()));
  return values[static_cast<std::size_t>(std::max(rank, 1.0)) - 1];
}

std::string to_json(const Summary& summary) {
  Json failures = Json::array();
  for (const FailureRow& row : summary.failures)
    failures.push_back(to_json_value(row));
  const Json json = {
      {"status", summary.status},
      {"reason", summary.reason},
      {"steps", summary.steps},
      {"steps_planned", summary.steps_planned},
      {"steps_lost", summary.steps_lost},
      {"steps_skipped", summary.steps_skipped},
      {"tokens", summary.tokens},
      {"samples_planned", summary.samples_planned},
      {"samples_used", summary.samples_used},
      {"loss_first", number(summary.loss_first)},
      {"loss_last", number(summary.loss_last)},
      {"val_loss", number(summary.val_loss)},
      {"val_loss_step", summary.val_loss_step ? Json(*summary.val_loss_step) : Json()},
      {"unigram_entropy", number(summary.unigram_entropy)},
      {"weights_sha256", summary.weights_sha256},
      {"seconds", number(summary.seconds)},
      {"tokens_per_s", number(summary.tokens_per_s)},
      {"replicas", summary.replicas},
      {"memory_peaks", summary.memory_peaks},
      {"faults_unfired", summary.faults_unfired},
      {"failures_total", summary.failures_total},
      {"goodput", number(summary.goodput)},
      {"failures", std::move(failures)}};
  return dump_json(json, 2) + "\n";
}

Result<Summary> parse_summary(std::string_view text) {
  TESON_TRY(const nlohmann::json json, parse_json(text));
  JsonFields fields(json);
  Summary summary;
  summary.status = fields.text("status");
  summary.reason = fields.text("reason");
  summary.steps = fields.whole<std::int64_t>("steps");
  summary.steps_planned = fields.whole<std::int64_t>("steps_planned");
  summary.steps_lost = fields.whole<std::int64_t>("steps_lost");
  summary.steps_skipped = fields.whole<std::int64_t>("steps_skipped");
  summary.tokens = fields.whole<std::int64_t>("tokens");
  summary.samples_planned = fields.whole<std::int64_t>("samples_planned");
  summary.samples_used = fields.whole<std::int64_t>("samples_used");
  summary.loss_first = fields.optional_real("loss_first");
  summary.loss_last = fields.optional_real("loss_last");
  summary.val_loss = fields.optional_real("val_loss");
  summary.val_loss_step = fields.optional_whole<std::int64_t>("val_loss_step");
  summary.unigram_entropy = fields.optional_real("unigram_entropy");
  summary.weights_sha256 = fields.text("weights_sha256");
  summary.seconds = fields.real("seconds");
  summary.tokens_per_s = fields.real("tokens_per_s");
  summary.replicas = fields.whole<int>("replicas");
  summary.memory_peaks = fields.numbers("memory_peaks");
  summary.faults_unfired = fields.texts("faults_unfired");
  summary.failures_total = fields.whole<std::int64_t>("failures_total");
  summary.goodput = fields.optional_real("goodput");
  for (const nlohmann::json& each : fields.list("failures"))
    summary.failures.push_back(read_failure(each, fields));
  TESON_TRY_VOID(fields.check());
  return summary;
}

Result<void> write_summary(const Summary& summary, const std::filesystem::path& path) {
  return write_file_atomic(path, to_json(summary));
}

Result<Summary> read_summary(const std::filesystem::path& path) {
  TESON_TRY(const std::string text, read_file(path, summary_bytes_max));
  auto summary = parse_summary(text);
  if (!summary) return fail(summary.error().in(path.string()));
  return summary;
}

namespace {

// "4, each with at most 1.25 GB of memory"
std::string workers_text(const Summary& summary) {
  if (summary.memory_peaks.empty()) return no_data;
  const auto peak = std::max_element(summary.memory_peaks.begin(), summary.memory_peaks.end());
  return fmt::format("{}, with at most {:.2f} GB of memory each", summary.memory_peaks.size(),
                     static_cast<double>(*peak) / 1e9);
}

std::string goodput_text(const Summary& summary) {
  return summary.goodput ? fmt::format("{:.1f} %", 100 * *summary.goodput) : no_data;
}

std::string time_text(double seconds) {
  return fmt::format("{} ({:.1f} s)", console::format_seconds(seconds), seconds);
}

// The status, and then the rows that have data.
std::string table_of(const Summary& summary, std::vector<Row> rows) {
  std::string status = summary.status;
  if (!summary.reason.empty()) status += ": " + console::in_callers_terms(summary.reason);
  rows.insert(rows.begin(), Row{"status", console::printable(status)});
  std::erase_if(rows, [](const Row& row) { return row[1].ends_with(no_data); });
  return console::format_table(rows, 2);
}

}  // namespace

std::string format_torchrun_summary(const Summary& summary) {
  const auto if_any = [](std::int64_t count) {
    return count > 0 ? std::to_string(count) : no_data;
  };
  std::string restarts = no_data;
  if (summary.restarts_total > 0 || summary.steps_lost_total > 0)
    restarts = fmt::format("{}; steps lost: {}", summary.restarts_total, summary.steps_lost_total);
  const char* const time = summary.has_earlier_sessions ? "time, all sessions" : "time";
  // The script prints its own losses, but "completed" alone would hide a divergence.
  std::string loss = no_data;
  if (summary.has_diverged)
    loss = summary.loss_first ? shown(summary.loss_first, 4) + " to not finite" : "not finite";
  return table_of(summary,
                  {{"steps", if_any(summary.steps)},
                   {"loss", loss},
                   {"newest " + summary.checkpoint_kind, "step " + if_any(summary.checkpoint_step)},
                   {"restarts", restarts},
                   {time, time_text(summary.seconds_total)},
                   {"goodput", goodput_text(summary)}});
}

std::string format_summary(const Summary& summary, std::size_t failures_max) {
  const std::string val_loss =
      shown(summary.val_loss, 4) +
      (summary.val_loss_step ? fmt::format(" after step {}", *summary.val_loss_step) : "");
  const bool counts_samples = summary.tokens > 0 && summary.tokens == summary.samples_used;
  const bool lacks_tokens = summary.steps > 0 && summary.tokens == 0;  // a script need not count
  std::vector<Row> rows = {
      {"the whole run", ""},
      {"  steps",
       fmt::format("{}{}{}", summary.steps,
                   summary.steps_planned > 0 ? fmt::format(" of {}", summary.steps_planned) : "",
                   summary.steps_skipped > 0
                       ? fmt::format(", {} without update", summary.steps_skipped)
                       : "")},
      {"  samples",
       summary.steps > 0 && summary.samples_planned == 0
           ? no_data
           : fmt::format("{} used of {} planned", summary.samples_used, summary.samples_planned)},
      {"  tokens", counts_samples || lacks_tokens
                       ? no_data
                       : console::format_count(static_cast<double>(summary.tokens))},
      {"  loss",
       fmt::format("{} to {}", shown(summary.loss_first, 4), shown(summary.loss_last, 4))},
      {"  validation loss", val_loss},
      {"  unigram entropy", shown(summary.unigram_entropy, 4)},
      {"  weights sha256",
       summary.weights_sha256.empty() ? no_data : console::printable(summary.weights_sha256)},
      {"  failures", fmt::format("{}", summary.failures_total)},
      {"  goodput", goodput_text(summary)},
      {"this session", ""},
      {"  time", time_text(summary.seconds)},
      {counts_samples ? "  samples a second" : "  tokens a second",
       summary.tokens_per_s > 0 ? console::format_count(summary.tokens_per_s) : no_data},
      {"  replicas", fmt::format("{}", summary.replicas)},
      {"  workers", workers_text(summary)},
      {"  steps lost", fmt::format("{}", summary.steps_lost)},
      {"  failures", fmt::format("{}", summary.failures.size())},
  };
  std::string text = table_of(summary, std::move(rows));
  if (!summary.failures.empty() && summary.status != "failed")
    text += "\n" + format_failures(summary.failures, failures_max);
  return text;
}

}  // namespace teson::job
