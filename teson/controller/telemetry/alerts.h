#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/job/records.h"
#include "teson/job/spikes.h"

namespace teson::controller {

/// One or several events of a kind, as `--on-event` gets them (docs/guides/operations.md).
struct Alert {
  std::string event;
  std::string message;  ///< of the first
  std::set<std::string> hosts{};
  std::int64_t count = 1;
};

/// Decides what is worth an alert, and sums up storms: the first of a kind is due at once, and all
/// that follow within `interval` become one. It does no I/O. One thread.
class Alerts {
 public:
  static constexpr Duration interval = std::chrono::minutes(1);

  /// `stall_min`: the shortest time without a step that counts as no progress.
  explicit Alerts(Duration stall_min) : stall_min_(stall_min) {}

  void add(Alert alert);
  void add(const job::EventRecord& event);
  void add(const job::StepRecord& step);
  /// A replicated actor has finished a call, or has none to run. That counts as progress.
  void served();
  std::vector<Alert> take_due(bool is_last = false);
  std::int64_t step() const { return step_; }

 private:
  struct Kind {
    std::optional<Alert> pending;
    Instant due{};
  };

  const Duration stall_min_;
  std::map<std::string, Kind> kinds_;
  job::SpikeDetector spikes_;
  std::int64_t step_ = 0;
  Instant progress_at_{};
  Duration usual_stall_ = stall_min_;  ///< for the first alert of a stall
  std::optional<Duration> stall_;      ///< after which the next alert is due
};

}  // namespace teson::controller
