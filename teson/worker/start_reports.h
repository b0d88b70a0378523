#pragma once

#include <functional>

#include "teson/base/clock.h"
#include "teson/net/loop.h"

namespace teson::worker {

/// Processor time that this process has taken so far on other threads than the calling one.
Duration time_of_other_threads();

/// Says every 2 s that a rank which starts is at work: that processors have worked for it, but for
/// its I/O loop, which answers to others whatever the rest does, or that it has child processes.
/// Building a model takes processor time, and so does reading a checkpoint; waiting for what never
/// comes takes none.
class StartReports {
 public:
  /// Which child processes count. A script has some that never end, such as a loader's workers.
  enum class Children : bool { any, busy };

  /// `work`: as time_of_other_threads. `tell`: called at the beginning, too, in any case. Both
  /// on the loop's thread; the loop outlives this.
  StartReports(net::Loop& loop, std::function<Duration()> work, std::function<void()> tell,
               Children children = Children::any);
  /// Nothing is said afterwards.
  ~StartReports();
  StartReports(const StartReports&) = delete;
  StartReports& operator=(const StartReports&) = delete;

 private:
  void look();
  bool children_work();

  net::Loop& loop_;
  const std::function<Duration()> work_;
  const std::function<void()> tell_;
  const Children children_;
  // Loop's thread.
  Duration children_before_{};
  Duration before_;  ///< what `work` said at the last look
  net::Timer timer_;
};

}  // namespace teson::worker
