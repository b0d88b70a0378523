// The hosts of a simulated job that cannot replace a broken one.
#pragma once

#include <cstddef>
#include <map>
#include <set>
#include <string>
#include <vector>

#include <fmt/format.h>

#include "teson/hosts/health/machine_health.h"
#include "teson/job/records.h"
#include "teson/job/run_folder.h"

namespace teson::simulation {

inline constexpr const char* sickness = "its disk fails";

inline std::vector<reliability::Finding> health_findings(bool is_sick) {
  if (!is_sick) return {};
  return {{.is_sick = true, .text = sickness}};
}

inline std::ptrdiff_t count_unusable(const std::set<int>& sick, const std::map<int, bool>& broken,
                                     const std::vector<std::string>& drained) {
  std::set<std::string> names(drained.begin(), drained.end());
  for (const int host : sick)
    names.insert(fmt::format("host{}", host));
  for (const auto& [host, how] : broken)
    names.insert(fmt::format("host{}", host));
  return std::ssize(names);
}

/// With no healthy host left, a replica may be tried on a broken one, and its failure ends the
/// session. A host whose workers are killed again and again counts as unhealthy too. A single
/// replica needs all its `hosts`.
inline bool are_too_many_struck(const job::Config& config, const std::map<int, bool>& broken,
                                int hosts, int spares) {
  const auto events = job::read_event_records(job::RunPaths(config.run.dir).events());
  if (broken.empty() || !events) return false;
  std::vector<std::string> struck;
  for (const job::EventRecord& event : *events) {
    if (event.cause == sickness || event.cause.starts_with("its workers ended"))
      struck.push_back(event.host);
  }
  const std::ptrdiff_t healthy = hosts + spares - count_unusable({}, broken, struck);
  return healthy < (config.cluster.replicas == 1 ? hosts : 1);
}

}  // namespace teson::simulation
