#include "teson/report/prometheus.h"

#include <cstdint>
#include <map>
#include <set>
#include <string_view>
#include <utility>

#include <fmt/format.h>

#include "teson/base/enum_name.h"
#include "teson/base/enum_value.h"
#include "teson/job/config.h"
#include "teson/job/event_fields.h"
#include "teson/job/records.h"
#include "teson/job/run_folder.h"
#include "teson/job/size_event.h"
#include "teson/report/progress.h"

namespace teson::report {
namespace {
namespace fs = std::filesystem;

std::string in_quotes(std::string_view text) {
  std::string result = "\"";
  for (const char byte : text) {
    if (byte == '"' || byte == '\\') result += '\\';
    if (byte == '\n') {
      result += "\\n";
    } else {
      result += byte;
    }
  }
  return result + '"';
}

/// All series exist from the start, since `increase()` misses one that first appears at 1.
template <typename Enum>
std::map<Enum, int> zero_counts() {
  std::map<Enum, int> counts;
  for (const std::string& name : enum_texts<Enum>())
    counts[enum_value<Enum>(name).value()] = 0;
  return counts;
}

class Text {
 public:
  Text(const std::string& run, const fs::path& folder)
      : run_(fmt::format("{},folder={}", in_quotes(run), in_quotes(folder.string()))) {}

  void describe(std::string_view name, std::string_view type, std::string_view help) {
    text_ += fmt::format("# HELP teson_{} {}\n# TYPE teson_{} {}\n", name, help, name, type);
  }
  void add(std::string_view name, double value, std::string_view label = "",
           std::string_view label_value = "") {
    const std::string more =
        label.empty() ? "" : fmt::format(",{}={}", label, in_quotes(label_value));
    text_ += fmt::format("teson_{}{{run={}{}}} {}\n", name, run_, more, value);
  }
  void gauge(std::string_view name, std::string_view help, auto value) {
    describe(name, "gauge", help);
    add(name, static_cast<double>(value));
  }
  std::string take() { return std::move(text_); }

 private:
  const std::string run_;
  std::string text_;
};

}  // namespace

Result<std::string> prometheus_text(const fs::path& run) {
  const job::RunPaths paths{run};
  TESON_TRY(const job::Config config, job::load_config(paths.config()));
  TESON_TRY(const auto events, job::read_event_records(paths.events()));
  std::map<std::string, int> failures;
  auto kinds = zero_counts<job::FailureKind>();
  auto topics = zero_counts<job::Topic>();
  std::set<std::string> sick;
  int replicas = config.cluster.replicas;
  for (const auto& event : events) {
    if (event.kind == job::EventKind::started) {
      sick.clear();
      replicas = config.cluster.replicas;
    }
    replicas = job::size_of(event).value_or(replicas);
    if (event.kind == job::EventKind::failure || is_takeover(event)) {
      const auto kind = event.failure_kind.value_or(job::FailureKind::controller_lost);
      ++failures[is_takeover(event) ? std::string(job::label_of(kind)) : event.cause];
      ++kinds[kind];
    }
    if (event.topic) ++topics[*event.topic];
    if (event.kind == job::EventKind::evidence && !event.replica) sick.insert(event.host);
    if (event.kind == job::EventKind::decision && event.cause == "readmit") sick.erase(event.host);
  }

  std::error_code code;
  Text text(config.run.name, fs::canonical(run, code));
  if (!job::is_script(config) || config.train.steps != job::steps_unknown)
    text.gauge("steps_planned", "Steps in all.", config.train.steps);
  text.gauge("replicas_planned", "Replicas that shall train.", replicas);
  const Timeline timeline = timeline_so_far(paths, events);
  const auto served = newest_service(events);
  if (served) {
    text.gauge("served_time_seconds", "When it was last between two calls, in seconds since 1970.",
               *served);
    text.gauge("replicas", "Replicas that serve.",
               timeline.presence.empty() ? 0 : timeline.presence.back().replicas);
  }
  if (const auto newest = newest_step(paths)) {
    const job::StepRecord& step = newest->record;
    text.gauge("step", "Newest committed step.", step.step);
    text.gauge("step_time_seconds", "When that was, in seconds since 1970.", newest->seconds);
    if (!served) text.gauge("replicas", "Replicas that committed it.", step.replicas);
    if (!step.is_empty) {
      text.gauge("loss", "Its loss, in nats a token.", step.loss);
      text.gauge("tokens_per_second", "Its speed.", step.tokens_per_s);
    }
  }
  const SavedStep saved = newest_checkpoint(events);
  text.gauge("checkpoint_step", "Step of the newest complete checkpoint.", saved.step);
  text.gauge("checkpoint_time_seconds", "When it was saved, in seconds since 1970.", saved.seconds);
  text.describe("time_spent_seconds", "gauge", "The run's wall time, by what it went to.");
  for (const auto& [part, seconds] : timeline.time.parts())
    text.add("time_spent_seconds", seconds, "part", enum_name(part));
  text.describe("failures_total", "counter", "Failures, by cause.");
  for (const auto& [cause, count] : failures)
    text.add("failures_total", count, "cause", cause);
  text.describe("failures_by_kind_total", "counter", "The same failures, by a fixed set of kinds.");
  for (const auto& [kind, count] : kinds)
    text.add("failures_by_kind_total", count, "kind", label_of(kind));
  text.describe("warnings_total", "counter", "Warnings by topic.");
  for (const auto& [topic, count] : topics)
    text.add("warnings_total", count, "topic", enum_name(topic));
  text.describe("sick_machine", "gauge", "1 for each host that was found unhealthy.");
  for (const std::string& host : sick)
    text.add("sick_machine", 1, "host", host);
  return text.take();
}

}  // namespace teson::report
