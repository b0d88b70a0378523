#include "teson/base/cgroup.h"

#include <fstream>
#include <string>

#include <fmt/format.h>

#include "teson/base/contains.h"

namespace teson {

std::vector<std::filesystem::path> cgroup_folders(const std::filesystem::path& root,
                                                  std::string_view controller) {
  std::vector<std::filesystem::path> folders;
  std::ifstream groups(root / "proc/self/cgroup");
  // "4:cpu,cpuacct:/a/b" in version 1, "0::/a/b" in version 2.
  for (std::string id, controllers, group; std::getline(groups, id, ':') &&
                                           std::getline(groups, controllers, ':') &&
                                           std::getline(groups, group);) {
    const bool is_unified = controllers.empty();
    if (!is_unified && !contains(fmt::format(",{},", controllers), fmt::format(",{},", controller)))
      continue;
    folders.push_back(root / "sys/fs/cgroup" / (is_unified ? "" : controller));
    for (const auto& part : std::filesystem::path(group).relative_path())
      folders.push_back(folders.back() / part);
  }
  return folders;
}

std::int64_t count_oom_kills(const std::filesystem::path& root) {
  std::int64_t kills = 0;
  // The deepest cgroup with a counter has the last word.
  for (const auto& folder : cgroup_folders(root, "memory")) {
    for (const char* file : {"memory.events", "memory.oom_control"}) {
      std::ifstream counters(folder / file);
      std::string name;
      for (std::int64_t value = 0; counters >> name >> value;) {
        if (name == "oom_kill") kills = value;
      }
    }
  }
  return kills;
}

}  // namespace teson
