#pragma once

#include <cstdint>
#include <vector>

#include "teson/base/error.h"

namespace teson::reliability {

/// How the hosts of a cluster fail.
struct FailureModel {
  double rate = 0.0005;  ///< failures of one host in an hour
  /// Of the Weibull distribution of the time from one failure of a host to its next. 1: failures do
  /// not depend on what was before (Poisson). Below 1: a host that has failed soon fails again.
  double shape = 1;
  /// Hosts that fail at one blow, on average: neighbours, which share a switch or a power supply.
  double burst = 1;
  /// false: hosts fail only while they train, as `expected_hours` assumes.
  bool at_rest = true;
};

/// What happened to hosts while somebody looked on.
struct FailureHistory {
  struct Failure {
    double hour = 0;  ///< since the beginning
    int host = 0;
  };
  int hosts = 0;     ///< those that never failed, too
  double hours = 0;  ///< how long
  std::vector<Failure> failures;
  /// If false, only the day of each failure is known, so bursts cannot be detected.
  bool has_time_of_day = true;
};

/// Of the number of events that `count` stands for, if they come independently of each other: what
/// lies outside would give such a count in 5 % of all cases (Garwood, 1936).
struct Bounds {
  double low = 0, high = 0;
};
Bounds bounds_of_count(std::int64_t count);

struct FittedFailures {
  FailureModel model;
  Bounds rate;  ///< of model.rate
  /// Hosts failed again often enough to tell it; otherwise it is 1.
  bool shape_is_known = false;
};
/// The model that fits best. `invalid` without failures, hosts or time. The shape is found by
/// maximum likelihood, from the times between failures of one host, the last of which is cut off.
/// It is exact where hosts fail one by one.
Result<FittedFailures> fit(const FailureHistory& history);

}  // namespace teson::reliability
