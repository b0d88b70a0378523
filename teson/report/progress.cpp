#include "teson/report/progress.h"

#include <algorithm>
#include <fstream>

#include <fmt/format.h>
#include <sys/stat.h>

#include "teson/console/live_line.h"

namespace teson::report {
namespace {

// A replicated actor has a journal, so a failure costs it no step.
std::string service_text(const Timeline& timeline, const std::vector<job::EventRecord>& events,
                         const std::optional<NewestStep>& newest) {
  const std::int64_t saved = newest_checkpoint(events).step;
  const auto waited = timeline.time.parts().find(TimePart::waiting_for_calls);
  return fmt::format(
      "{}; newest checkpoint: {}\nwaited for calls: {} of {}\n\n",
      newest ? fmt::format("step {}, {} s ago", newest->record.step,
                           wall_ns() / 1'000'000'000 - newest->seconds)
             : "no step yet",
      saved > 0 ? fmt::format("step {}", saved) : "none",
      console::format_seconds(waited != timeline.time.parts().end() ? waited->second : 0),
      console::format_seconds(timeline.seconds()));
}

}  // namespace

std::optional<std::int64_t> newest_service(const std::vector<job::EventRecord>& events) {
  const auto found = std::ranges::find(events.rbegin(), events.rend(), job::EventKind::waited,
                                       &job::EventRecord::kind);
  return found != events.rend() ? std::optional(found->wall_ns / 1'000'000'000) : std::nullopt;
}

std::optional<NewestStep> newest_step(const job::RunPaths& paths) {
  constexpr std::streamoff tail_bytes = 1 << 16;  // longer than any line
  std::ifstream file(paths.metrics(), std::ios::ate);
  file.seekg(std::max<std::streamoff>(0, file.tellg() - tail_bytes));
  std::string last;
  // A line without its newline may be half written.
  for (std::string line; std::getline(file, line).good();)
    last = line;
  const auto step = job::parse_step_record(last);
  struct stat status{};
  if (!step || ::stat(paths.metrics().c_str(), &status) != 0) return std::nullopt;
  return NewestStep{*step, status.st_mtime};
}

Timeline timeline_so_far(const job::RunPaths& paths, std::vector<job::EventRecord> events) {
  const auto step = newest_step(paths);
  if (step && !events.empty() && step->record.wall_ns != 0) {
    const std::int64_t end_ns = std::max(events.back().wall_ns, step->record.wall_ns);
    events.push_back({.kind = job::EventKind::finished,
                      .wall_ns = end_ns,
                      .step = step->record.step,
                      .stall_ms = to_ms(Duration(end_ns - step->record.wall_ns))});
  }
  return make_timeline(std::move(events));
}

std::string progress_text(const job::RunPaths& paths) {
  const auto events = job::read_event_records(paths.events());
  const auto newest = newest_step(paths);
  if (!events) return "";
  if (newest_service(*events))
    return service_text(timeline_so_far(paths, *events), *events, newest);
  if (!newest) return "";
  const job::StepRecord& step = newest->record;
  const SavedStep saved = newest_checkpoint(*events);
  return fmt::format("step {}, {} s ago; newest {}: {}\n{} would cost a restart and {} steps\n\n",
                     step.step, wall_ns() / 1'000'000'000 - newest->seconds, saved.kind,
                     saved.step > 0 ? fmt::format("step {}", saved.step) : "none",
                     step.replicas > 1
                         ? fmt::format("{} replicas have the state; losing all", step.replicas)
                         : "a failure",
                     std::max<std::int64_t>(0, step.step - saved.step));
}

}  // namespace teson::report
