#include "teson/controller/telemetry/stack_groups.h"

#include <algorithm>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/lines.h"
#include "teson/job/diagnostics.h"

namespace teson::controller {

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
    by_stack[std::string_view(stack).substr(0, stack.find(job::native_frames_mark))].insert(rank);
  std::vector<std::pair<std::string_view, std::set<int>>> groups(by_stack.begin(), by_stack.end());
  std::ranges::sort(groups, {}, [](const auto& group) {
    return std::pair(group.second.size(), *group.second.begin());
  });
  std::string text;
  for (const auto& [place, ranks] : groups) {
    std::map<int, std::string> native;
    for (const int rank : ranks)
      if (const std::string& stack = stacks.at(rank); stack.size() > place.size())
        native[rank] = stack.substr(place.size() + job::native_frames_mark.size());
    std::erase_if(native, [](const auto& each) { return each.second.empty(); });
    if (place.empty()) {
      text += group_stacks(native, noun);
      continue;
    }
    text += name_ranks(ranks, noun) + ":\n";
    const auto lines = std::string(place) + group_stacks(native, fmt::format("native, {}", noun));
    for (std::string_view rest = lines; !rest.empty();)
      text += fmt::format("  {}\n", take_line(rest));
  }
  return text;
}

}  // namespace teson::controller
