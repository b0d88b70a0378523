#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>

#include "teson/base/clock.h"

namespace teson::controller {

/// The failed starts of a job that has not started anywhere yet. Either the job or its hosts may be
/// at fault, so the job is only blamed once it has also failed on the spares. Pure.
class FirstStart {
 public:
  enum class Verdict : std::uint8_t {
    wait,        ///< some replica may still start, or a spare may be about to join
    try_spares,  ///< all replicas start again, away from the suspects
    blame_job,
  };

  /// How long the error of a job is held back for a spare that is not there yet.
  static constexpr Duration spare_wait = std::chrono::seconds(10);

  FirstStart(int replicas, int nodes) : replicas_(replicas), nodes_(nodes) {}

  /// The replica cannot start on this host.
  void failed(int replica, const std::string& host, const std::string& reason);
  /// `spares`: healthy hosts that hold no worker and are no suspects. `may_grow`: as in HostCensus.
  /// After try_spares, every replica must fail again before the next verdict.
  Verdict judge(int spares, bool may_grow, Instant now);

  /// The hosts on which a replica could not start, and why.
  const std::map<std::string, std::string>& suspects() const { return suspects_; }
  /// The job has started somewhere. Returns, once, the suspects that were left for spares.
  std::map<std::string, std::string> take_abandoned();

 private:
  int replicas_;
  int nodes_;
  int trials_ = 0;  ///< on spares
  std::set<int> failed_;
  std::optional<Instant> all_failed_at_;
  std::map<std::string, std::string> suspects_;
  std::map<std::string, std::string> abandoned_;
};

}  // namespace teson::controller
