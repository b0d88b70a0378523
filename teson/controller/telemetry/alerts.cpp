#include "teson/controller/telemetry/alerts.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>

#include "teson/base/enum_name.h"
#include "teson/controller/telemetry/run_console.h"
#include "teson/job/event_fields.h"

namespace teson::controller {

void Alerts::add(Alert alert) {
  auto& pending = kinds_[alert.event].pending;
  if (pending) {
    ++pending->count;
    pending->hosts.merge(alert.hosts);
  } else {
    pending = std::move(alert);
  }
}

void Alerts::add(const job::EventRecord& event) {
  using enum job::EventKind;
  if (event.kind == started) {
    progress_at_ = now();
    stall_ = stall_min_;
  }
  if (event.kind == finished) stall_.reset();
  if (event.kind == resumed) {
    step_ = event.step.value_or(0);
    spikes_ = {};
  }
  if (event.kind == failure) add(Alert{"failure", message_of(event)});
  if (event.topic == job::Topic::checkpoint_failed || event.topic == job::Topic::storage_stalled ||
      event.topic == job::Topic::host_faulty) {
    Alert alert{std::string(enum_name(*event.topic)), event.cause};
    if (event.step) alert.message = fmt::format("step {}: {}", *event.step, event.cause);
    if (!event.host.empty()) alert.hosts = {event.host};
    add(std::move(alert));
  }
  if (event.kind == evidence && !event.replica)
    add(Alert{"host_unhealthy", event.cause, {event.host}});
}

void Alerts::add(const job::StepRecord& step) {
  constexpr double stall_steps = 5;
  step_ = step.step;
  progress_at_ = now();
  stall_ = usual_stall_ = std::max(stall_min_, from_seconds(stall_steps * step.seconds));
  if (const auto spike = spikes_.add(step)) {
    add(Alert{"loss_spike",
              fmt::format("step {}: loss {:.4g} (usually {:.4g}), gradient norm {:.4g} ({:.4g})",
                          step.step, spike->loss.found, spike->loss.usual,
                          spike->gradient_norm.found, spike->gradient_norm.usual)});
  }
}

void Alerts::served() {
  progress_at_ = now();
  if (stall_) stall_ = usual_stall_;
}

std::vector<Alert> Alerts::take_due(bool is_last) {
  if (const Duration idle = now() - progress_at_; stall_ && idle >= *stall_) {
    stall_ = 2 * idle;
    add(Alert{"no_progress", fmt::format("no step for {:.0f} s", to_seconds(idle))});
  }
  std::vector<Alert> due;
  for (auto& [name, kind] : kinds_) {
    if (!kind.pending || (now() < kind.due && !is_last)) continue;
    due.push_back(std::exchange(kind.pending, std::nullopt).value());
    kind.due = now() + interval;
  }
  return due;
}

}  // namespace teson::controller
