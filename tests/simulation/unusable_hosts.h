// Counts the hosts of a simulated job that cannot replace a broken one.
#pragma once

#include <cstddef>
#include <map>
#include <set>
#include <string>
#include <vector>

#include <fmt/format.h>

namespace teson::simulation {

/// What the health check of a sick host finds.
inline constexpr const char* sickness = "its disk fails";

inline std::ptrdiff_t count_unusable(const std::set<int>& sick, const std::map<int, bool>& broken,
                                     const std::vector<std::string>& drained) {
  std::set<std::string> names(drained.begin(), drained.end());
  for (const int host : sick)
    names.insert(fmt::format("host{}", host));
  for (const auto& [host, how] : broken)
    names.insert(fmt::format("host{}", host));
  return std::ssize(names);
}

}  // namespace teson::simulation
