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

/// The fields of summary.json besides "failures", in the order of the file.
void for_summary_fields(auto& summary, auto visit) {
  visit("status", summary.status);
  visit("reason", summary.reason);
  visit("steps", summary.steps);
  visit("steps_planned", summary.steps_planned);
  visit("steps_lost", summary.steps_lost);
  visit("steps_skipped", summary.steps_skipped);
  visit("tokens", summary.tokens);
  visit("samples_planned", summary.samples_planned);
  visit("samples_used", summary.samples_used);
  visit("loss_first", summary.loss_first);
  visit("loss_last", summary.loss_last);
  visit("val_loss", summary.val_loss);
  visit("val_loss_step", summary.val_loss_step);
  visit("unigram_entropy", summary.unigram_entropy);
  visit("weights_sha256", summary.weights_sha256);
  visit("seconds", summary.seconds);
  visit("tokens_per_s", summary.tokens_per_s);
  visit("replicas", summary.replicas);
  visit("memory_peaks", summary.memory_peaks);
  visit("faults_unfired", summary.faults_unfired);
  visit("failures_total", summary.failures_total);
  visit("goodput", summary.goodput);
}

/// The fields of each entry of "failures".
void for_failure_fields(auto& row, auto visit) {
  visit("replica", row.replica);
  visit("cause", row.cause);
  visit("step", row.step);
  visit("injected", row.injected);
  visit("detect_ms", row.detect_ms);
  visit("fence_ms", row.fence_ms);
  visit("reconfigure_ms", row.reconfigure_ms);
  visit("commit_ms", row.commit_ms);
  visit("rejoin_ms", row.rejoin_ms);
}

/// Writes null for a value that is unset. The JSON library does so for a non-finite number.
struct FieldWriter {
  void operator()(const char* name, const auto& value) { json[name] = value; }
  template <typename T>
  void operator()(const char* name, const std::optional<T>& value) {
    json[name] = value ? Json(*value) : Json();
  }

  Json& json;
};

/// Reads a field as the type of its member.
struct FieldReader {
  void operator()(const char* name, bool& value) { value = fields.flag(name); }
  void operator()(const char* name, double& value) { value = fields.real(name); }
  void operator()(const char* name, std::string& value) { value = fields.text(name); }
  void operator()(const char* name, std::vector<std::string>& value) { value = fields.texts(name); }
  void operator()(const char* name, std::vector<std::int64_t>& value) {
    value = fields.numbers(name);
  }
  template <typename Integer>
  void operator()(const char* name, Integer& value) {
    value = fields.whole<Integer>(name);
  }
  template <typename T>
  void operator()(const char* name, std::optional<T>& value) {
    if (fields.is_set(name)) (*this)(name, value.emplace());
  }

  JsonFields& fields;
};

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
  Json json;
  for_summary_fields(summary, FieldWriter{json});
  Json& failures = json["failures"] = Json::array();
  for (const FailureRow& row : summary.failures)
    for_failure_fields(row, FieldWriter{failures.emplace_back()});
  return dump_json(json, 2) + "\n";
}

Result<Summary> parse_summary(std::string_view text) {
  TESON_TRY(const nlohmann::json json, parse_json(text));
  JsonFields fields(json);
  Summary summary;
  for_summary_fields(summary, FieldReader{fields});
  for (const nlohmann::json& each : fields.list("failures")) {
    JsonFields row(each, fields, "failures.");
    for_failure_fields(summary.failures.emplace_back(), FieldReader{row});
  }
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
