#pragma once

#include <string>
#include <string_view>
#include <vector>

#include <fmt/ranges.h>

#include "teson/base/append.h"
#include "teson/base/lines.h"
#include "teson/quorum/record.h"

/// To the quorum, Member::data_address is a text that it passes on. It has a line for each shard's
/// communicator, and then one for each shard's Donor.
namespace teson::train {

inline std::string join_addresses(std::vector<std::string> addresses,
                                  const std::vector<std::string>& donors = {}) {
  append(addresses, donors);
  return fmt::format("{}", fmt::join(addresses, "\n"));
}

/// Empty if the member has no such line.
inline std::string communicator_address(const quorum::Member& member, int shard) {
  std::string_view text = member.data_address;
  for (int line = 0; line < shard && !text.empty(); ++line)
    take_line(text);
  return text.empty() ? "" : std::string(take_line(text));
}

inline std::string donor_address(const quorum::Member& member, int shard, int shards) {
  return communicator_address(member, shards + shard);
}

}  // namespace teson::train
