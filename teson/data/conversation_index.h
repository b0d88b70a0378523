#pragma once

#include <cstdint>
#include <filesystem>
#include <span>
#include <vector>

#include "teson/base/error.h"

namespace teson::data {

/// Where a conversation lies among the tokens of a split. What lies between conversations is text.
/// An index file is an array of these, in order (docs/formats/tokens.md).
struct IndexedConversation {
  std::uint64_t begin = 0;
  std::uint32_t tokens = 0;
  std::uint32_t first_target = 0;  ///< offset of the first token that is predicted, or `tokens`
};

/// An index as the manifest lists it.
struct IndexEntry {
  std::uint64_t conversations = 0;  ///< 0: there is no file
  std::uint64_t checksum = 0;
  bool operator==(const IndexEntry&) const = default;
};

Result<IndexEntry> write_index(const std::filesystem::path& path,
                               std::span<const IndexedConversation> conversations);
/// `invalid`, naming the file, if it is missing, damaged, or not that of a split of `tokens`.
Result<std::vector<IndexedConversation>> read_index(const std::filesystem::path& path,
                                                    const IndexEntry& entry, std::uint64_t tokens);

}  // namespace teson::data
