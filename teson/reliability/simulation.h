#pragma once

#include <cstdint>

#include "teson/reliability/failure_model.h"
#include "teson/reliability/strategy.h"

namespace teson::reliability {

/// A job that trains at full speed while all its hosts do. All times in hours.
struct Job {
  int hosts = 256;
  double work = 720;  ///< how long it takes if nothing fails
  FailureModel failures;
};

/// Between two failures of any of the job's hosts; those at one blow count as one.
double hours_between_failures(const Job& job);

/// How long the job takes, by the closed form that AWS published (10 April 2025): each failure
/// costs the same, no work is lost, and nothing fails while the job stands still. Where a group of
/// hosts stops alone, the others train more slowly for that time.
double expected_hours(const Job& job, const Strategy& strategy);

/// How long the job takes, by simulated failures.
struct Outcome {
  double hours = 0;   ///< work + still + again + fewer
  double error = 0;   ///< of the mean over all simulations: in 95 % of all cases less than this
  double useful = 0;  ///< work / hours: goodput, or effective training time
  double still = 0;   ///< nobody trained
  double again = 0;   ///< work that was lost, and done again
  double fewer = 0;   ///< of work that was missed while hosts were missing
  bool done = true;   ///< false: it gets nowhere, and was given up after `hours`
};

/// The mean of up to a hundred simulations: fewer where each has very many failures. The same seed
/// gives the same outcome. Failures of a job of 12,500 hosts over 100 days take about a second.
Outcome simulate(const Job& job, const Strategy& strategy, std::uint64_t seed);

}  // namespace teson::reliability
