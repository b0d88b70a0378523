#pragma once

#include <map>
#include <set>
#include <string>
#include <string_view>

namespace teson::controller {

/// "rank 3", or "ranks 0-2, 4".
std::string name_ranks(const std::set<int>& ranks, std::string_view noun = "rank");

/// Prints each distinct stack once, indented below the ranks that have it, with the rarest first.
/// Those with Python frames are grouped by these first, and then by their native frames.
/// Stacks are compared as text, so they must not contain addresses or thread ids.
std::string group_stacks(const std::map<int, std::string>& stacks, std::string_view noun = "rank");

}  // namespace teson::controller
