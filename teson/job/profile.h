#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "teson/actor/actor_ref.h"
#include "teson/actor/endpoints.h"
#include "teson/base/clock.h"
#include "teson/profile/recording.h"

namespace teson::job {

// What the controller and the workers say to each other under `teson train --profile`.

/// Steps as metrics.jsonl counts them, both ends included.
struct StepRange {
  std::int64_t first = 0, last = 0;

  bool contains(std::int64_t step) const { return first <= step && step <= last; }
  std::int64_t size() const { return last - first + 1; }
};

/// What to add to a worker's clock to get the controller's.
struct ClockOffset {
  Duration offset{};
  Duration error{};  ///< at most, in either direction
};

/// One worker's attempt at one step.
struct ProfileReport {
  std::int32_t replica = 0, shard = 0;
  std::uint64_t instance = 0;  ///< of its group's life
  std::string host;
  std::int64_t step = 0;
  std::int32_t replicas = 0;         ///< that took part
  bool is_complete = false;          ///< no failure or change of membership has interrupted it
  bool follows_break = false;        ///< the attempt before it was interrupted
  std::optional<ClockOffset> clock;  ///< unset if the controller did not answer
  Instant sent{};
  profile::Recording recording;
  std::vector<profile::Total> totals;
};

/// Hosted by the controller, on a thread of its own.
class ProfileSink {
 public:
  virtual ~ProfileSink() = default;
  virtual void add(const ProfileReport& report) = 0;
  using endpoints = actor::Endpoints<&ProfileSink::add>;
};

/// The controller's monotonic clock. It is an actor apart, so that no report delays its answers.
class ControllerClock {
 public:
  virtual ~ControllerClock() = default;
  virtual Instant read() = 0;
  using endpoints = actor::Endpoints<&ControllerClock::read>;
};

struct ProfileOrder {
  StepRange steps;
  std::uint64_t spans_max = 0;  ///< of one report
  actor::ActorRef<ProfileSink> sink;
  actor::ActorRef<ControllerClock> clock;
};

}  // namespace teson::job
