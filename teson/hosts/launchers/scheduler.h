#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>

#include "teson/base/clock.h"
#include "teson/base/error.h"

namespace teson::hosts {

/// In a job that Tesón has submitted: how many seconds before its end it gets SIGTERM.
inline constexpr const char* notice_variable = "TESON_NOTICE_SECONDS";

/// SLURM or Kubernetes, as the controller sees it from inside a job. Calls may wait for it for some
/// seconds. One thread.
class Scheduler {
 public:
  /// How the job gets other nodes.
  enum class Renewal : std::uint8_t { none, requeue, grow };
  /// Whether there are nodes for the job.
  enum class Supply : std::uint8_t {
    enough,
    down,     ///< only once some that are down or drained return
    too_few,  ///< not even then
  };
  struct Limit {
    Duration time{};
    std::string name;    ///< of the setting
    std::string remedy;  ///< "Raise X", to which " to N s" is appended
  };

  virtual ~Scheduler() = default;

  virtual Renewal renewal() const = 0;
  /// Whether there will be so many nodes besides the `bad` ones: now, or after a requeue.
  /// `invalid` if this job can never get others.
  virtual Result<Supply> find_nodes(int nodes, const std::set<std::string>& bad) = 0;
  /// If the job requeues itself, it excludes these nodes and the user's, and no others.
  virtual void exclude(const std::set<std::string>& /*bad*/) {}
  /// Until the job's time limit, if it has one.
  virtual std::optional<Duration> time_left() { return std::nullopt; }
  /// From SIGTERM to SIGKILL, if the job can be preempted or evicted.
  virtual std::optional<Limit> eviction_limit() { return std::nullopt; }
  /// The value of notice_variable, or zero.
  Duration notice() const;
  /// Whether the notice of the job's time limit is due.
  bool is_at_time_limit();
};

}  // namespace teson::hosts
