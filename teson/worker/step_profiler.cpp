#include "teson/worker/step_profiler.h"

#include <chrono>
#include <memory>
#include <string>
#include <utility>

#include <fmt/format.h>

#include "teson/base/host_name.h"
#include "teson/train/arrays.h"

namespace teson::worker {
namespace {

constexpr int clock_samples = 8;
constexpr Duration clock_patience_at_start = std::chrono::seconds(2);
constexpr Duration clock_patience_between_steps = std::chrono::milliseconds(100);
// Quartz clocks drift apart by up to 100 ppm.
constexpr std::int64_t clock_drift_ratio = 10'000;
// At the end of a step the device still has the optimizer to run. After a failure it may be stuck,
// and the recovery must not wait for it.
constexpr Duration device_patience = std::chrono::seconds(2);
constexpr Duration device_patience_after_failure = std::chrono::milliseconds(20);

void add_recovery(profile::Recording& recording, Instant begin, Instant end) {
  recording.spans.insert(recording.spans.begin(),
                         {.begin_ns = begin.time_since_epoch().count(),
                          .end_ns = end.time_since_epoch().count(),
                          .name = static_cast<std::uint32_t>(recording.texts.size())});
  recording.texts.emplace_back("recovery");
}

}  // namespace

StepProfiler::StepProfiler(actor::Hosting& proc, const job::WorkerOrder& order,
                           job::ProfileOrder profile)
    : order_(order),
      profile_(profile),
      sink_(proc.actor(profile_.sink)),
      clock_(proc.actor(profile_.clock)) {
  compare_clocks(clock_patience_at_start);
}

// Cristian's algorithm: the controller has read its clock somewhere within the round trip.
void StepProfiler::compare_clocks(Duration patience) {
  if (!order_.socket_folder.empty()) {
    offset_.emplace();  // all processes are on the controller's host
    return;
  }
  const Instant began = now();
  if (offset_) offset_->error += (began - compared_) / clock_drift_ratio;
  compared_ = began;
  for (int sample = 0; sample < clock_samples && now() < began + patience; ++sample) {
    const Instant asked = now();
    const auto there =
        clock_.within(began + patience - asked).call<&job::ControllerClock::read>().wait();
    const Duration half = (now() - asked) / 2;
    if (there && (!offset_ || half < offset_->error))
      offset_ = job::ClockOffset{.offset = *there - (asked + half), .error = half};
  }
}

void StepProfiler::begin(std::int64_t step, int replicas, train::Arrays& arrays) {
  const job::StepRange steps = profile_.steps;
  // One step early, the round trips do not show in the recording.
  if (steps.contains(step + 1) && !std::exchange(has_prepared_, true))
    compare_clocks(clock_patience_between_steps);
  if (!steps.contains(step)) return;
  const Instant began = now();
  attempt_.emplace(step, replicas, began, std::make_shared<profile::Recorder>(arrays.open_clock()));
  const std::string name = fmt::format("step {}", step);
  attempt_->scope = profile::Scope(profile::Label{.kind = profile::Kind::step, .name = name});
}

void StepProfiler::end(bool is_complete) {
  if (!attempt_) return;
  attempt_->scope.end();
  const auto broke = std::exchange(interrupted_, is_complete ? std::nullopt : std::optional(now()));
  const Duration patience = is_complete ? device_patience : device_patience_after_failure;
  job::ProfileReport report{.step = attempt_->step,
                            .replicas = attempt_->replicas,
                            .is_complete = is_complete,
                            .follows_break = broke.has_value(),
                            .recording = attempt_->recorder->finish(patience)};
  if (broke) add_recovery(report.recording, *broke, attempt_->began);
  attempt_.reset();
  send(std::move(report));
}

void StepProfiler::send(job::ProfileReport report) {
  report.replica = order_.replica;
  report.shard = order_.shard;
  report.instance = order_.instance;
  report.host = host_name();
  report.clock = offset_;
  if (report.clock && order_.socket_folder.empty())
    report.clock->error += (now() - compared_) / clock_drift_ratio;
  report.totals = profile::add_up(report.recording);
  profile::add_module_track(report.recording);
  if (profile::keep_longest(report.recording, profile_.spans_max) > 0) {
    report.recording.notes.push_back(
        fmt::format("the trace shows only the {} longest spans of each worker and step; the "
                    "tables count all",
                    profile_.spans_max));
  }
  report.sent = now();
  // Unlike a cast, a call that fails does not end the sink, and with it the run.
  (void)sink_.call<&job::ProfileSink::add>(report);
}

}  // namespace teson::worker
