#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "teson/job/config.h"
#include "teson/job/profile.h"

namespace teson::controller {

/// Where the time of the profiled steps goes, as tables of means per worker and step. Attempts
/// around a failure are left out, since they have more or less work than a step.
class ProfileSummary {
 public:
  explicit ProfileSummary(job::ClusterSection cluster) : cluster_(std::move(cluster)) {}

  void add(const job::ProfileReport& report);

  enum class Length : std::uint8_t { brief, full };
  std::string text(Length length) const;

 private:
  struct Worker {
    std::string host;
    std::int64_t steps = 0;
    std::int64_t ns = 0, waiting_ns = 0;
    std::map<std::string, std::int64_t> ns_by_part;
  };
  struct Sum {
    std::int64_t calls = 0, bytes = 0;
    std::int64_t ns = 0, backward_ns = 0;  ///< the second is a part of the first
  };
  /// Rows by their leading cells.
  using Sums = std::map<std::vector<std::string>, Sum>;

  double per_step(std::int64_t sum) const;
  std::string milliseconds(std::int64_t ns) const;
  std::string share(std::int64_t ns) const;
  std::string parts_table() const;
  std::string workers_table(std::size_t rows_max) const;
  std::string operators_table(std::vector<std::string> heads, const Sums& sums,
                              std::size_t rows_max) const;
  std::string collectives_table() const;

  job::ClusterSection cluster_;
  std::map<std::pair<int, int>, Worker> workers_;  ///< by replica and shard
  std::set<std::int64_t> steps_;
  std::int64_t reports_ = 0, ns_ = 0;
  bool is_device_time_ = false;
  Sums parts_, operators_, modules_, calls_, collectives_;
};

}  // namespace teson::controller
