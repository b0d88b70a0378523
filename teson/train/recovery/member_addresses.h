#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "teson/quorum/record.h"

/// To the quorum, Member::data_address is a text that it passes on. It has a line for each shard's
/// communicator, and then one for each shard's Donor.
namespace teson::train {

inline std::string join_addresses(const std::vector<std::string>& communicators,
                                  const std::vector<std::string>& donors = {}) {
  std::string text;
  for (const auto* const addresses : {&communicators, &donors}) {
    for (const std::string& address : *addresses)
      text += (text.empty() ? "" : "\n") + address;
  }
  return text;
}

/// Empty if the member has no such line.
inline std::string communicator_address(const quorum::Member& member, int shard) {
  const std::string& text = member.data_address;
  std::size_t begin = 0;
  for (int line = 0; line < shard; ++line) {
    begin = text.find('\n', begin);
    if (begin++ == std::string::npos) return "";
  }
  return text.substr(begin, text.find('\n', begin) - begin);
}

inline std::string donor_address(const quorum::Member& member, int shard, int shards) {
  return communicator_address(member, shards + shard);
}

}  // namespace teson::train
