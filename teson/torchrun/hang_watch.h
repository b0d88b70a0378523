#pragma once

#include <chrono>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>

#include "teson/torchrun/failures.h"
#include "teson/torchrun/nodes.h"
#include "teson/torchrun/pace.h"
#include "teson/torchrun/shared_job.h"
#include "teson/torchrun/stalls.h"

namespace teson::torchrun {

/// Polls the ranks of one group, warns of the stalls that Stalls finds and shows their stacks, and
/// reports a stall that has reached its HangLimit.
class HangWatch {
 public:
  /// Where the attempt stands.
  struct Status {
    std::int64_t steps = 0;  ///< of this attempt
    std::int64_t furthest_step = 0;
    Duration cost_of_restart{};
    bool has_hooks = false;
  };
  struct Hang {
    RankFailure failure;
    bool may_be_slow = false;  ///< A longer limit might have been enough.
  };

  /// The job and the nodes outlive the watch.
  HangWatch(SharedJob& job, const Nodes& nodes, int replica)
      : job_(job), nodes_(nodes), replica_(replica) {}

  void begin_attempt();
  /// Returns whether the report is one of those that this class handles.
  bool on_report(int rank, RankReport kind, JsonFields& message, int world_size);
  void on_resting(int node, bool is_resting);
  void on_first_step(Duration since_start, double step_seconds) {
    limit_.on_first_step(since_start, step_seconds);
  }
  /// To be called every Stalls::tick_interval. Returns whether `poll` is due.
  bool tick() { return stalls_.tick(); }
  /// Ends the last poll, and begins the next. If there is a hang, the ranks have been asked for
  /// their stacks, and must be killed.
  std::optional<Hang> poll(const Status& status);

  const Stalls& stalls() const { return stalls_; }

 private:
  void warn(const std::string& text);

  SharedJob& job_;
  const Nodes& nodes_;
  const int replica_;
  HangLimit limit_{job_.progress.settings.hang_timeout,
                   std::chrono::seconds(job_.progress.history.notes.hang_limit_seconds)};
  // Of the attempt:
  Stalls stalls_;
  std::map<int, std::string> stacks_;
  std::set<int> resting_nodes_;
};

}  // namespace teson::torchrun
