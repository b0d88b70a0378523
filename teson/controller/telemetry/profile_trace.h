#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "teson/base/clock.h"
#include "teson/job/config.h"
#include "teson/job/profile.h"

namespace teson::controller {

/// Writes a profile in Chrome's trace event format, which Perfetto reads, piece by piece: the trace
/// is opening(), the events() of each report, and closing(). Each life of a worker is a process.
class ProfileTrace {
 public:
  /// Times count from `origin`, by the controller's clock.
  ProfileTrace(job::ClusterSection cluster, Instant origin)
      : cluster_(std::move(cluster)), origin_(origin) {}

  static std::string opening();
  /// `offset` turns the worker's times into the controller's.
  std::string events(const job::ProfileReport& report, Duration offset);
  static std::string closing(const std::vector<std::string>& notes);

 private:
  int pid_of(const job::ProfileReport& report, std::string& out);
  int tid_of(int pid, const std::string& track, std::string& out);

  job::ClusterSection cluster_;
  Instant origin_;
  std::map<std::tuple<int, int, std::uint64_t>, int> pids_;  ///< by replica, shard and instance
  std::map<std::pair<int, int>, int> lives_;                 ///< by replica and shard
  std::map<std::pair<int, std::string>, int> tids_;
};

/// "replica 1", or "replica 1 stage 2 shard 0" where a replica has several workers.
std::string worker_name(int replica, int rank, const job::ClusterSection& cluster);

}  // namespace teson::controller
