#include "teson/cluster/telemetry/stack_groups.h"

#include <algorithm>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/lines.h"

namespace teson::cluster {

std::string name_ranks(const std::set<int>& ranks, std::string_view noun) {
  std::string text = fmt::format("{}{}", noun, ranks.size() == 1 ? "" : "s");
  for (const int rank : ranks) {
    if (!ranks.contains(rank - 1)) {
      text += fmt::format("{} {}", rank == *ranks.begin() ? "" : ",", rank);
    } else if (!ranks.contains(rank + 1)) {
      text += fmt::format("-{}", rank);
    }
  }
  return text;
}

std::string group_stacks(const std::map<int, std::string>& stacks, std::string_view noun) {
  std::map<std::string_view, std::set<int>> by_stack;
  for (const auto& [rank, stack] : stacks)
    by_stack[stack].insert(rank);
  std::vector<std::pair<std::string_view, std::set<int>>> groups(by_stack.begin(), by_stack.end());
  std::ranges::sort(groups, {}, [](const auto& group) {
    return std::pair(group.second.size(), *group.second.begin());
  });
  std::string text;
  for (auto& [stack, ranks] : groups) {
    text += name_ranks(ranks, noun) + ":\n";
    while (!stack.empty())
      text += fmt::format("  {}\n", take_line(stack));
  }
  return text;
}

}  // namespace teson::cluster
