#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <string>

#include "teson/base/clock.h"
#include "teson/job/inject.h"

namespace teson::worker {

/// Puts the faults of a plan into this process, where and when they are due, each once in the life
/// of the run.
class FaultInjector {
 public:
  /// `faults`: the run's folder of claims.
  /// `flip_bit`: changes a bit of this rank's state, chosen by the key.
  /// `has_other_hosts`: the run is not confined to one host.
  FaultInjector(job::FaultPlan plan, std::filesystem::path faults, int replica,
                bool has_other_hosts, std::function<void(std::uint64_t key)> flip_bit);

  /// True if the step's gradient is to be poisoned. Does not return from kill, stop (but for a
  /// SIGCONT), segfault and hang; throws std::runtime_error for exception.
  bool operator()(std::int64_t step, job::FaultPhase phase) const;
  /// Whether a `miscompute` fault affects this process in a step. It stays with the host on which
  /// it fired or, in a run that has no other, with the process.
  bool miscomputes(std::int64_t step) const;

 private:
  std::filesystem::path victim_file(const job::Fault& fault) const;

  job::FaultPlan plan_;
  std::filesystem::path faults_;
  int replica_;
  std::string victim_;  ///< what a lasting fault stays with
  std::function<void(std::uint64_t key)> flip_bit_;
};

}  // namespace teson::worker
