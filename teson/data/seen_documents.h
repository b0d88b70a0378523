#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "teson/data/corpus.h"

namespace teson::data {

/// A set of documents by 103 bits of their hashes, in 14 to 21 bytes each. It is split into many
/// open-addressing tables, so that growing one takes little extra memory. One thread.
class SeenDocuments {
 public:
  /// False if it was there already.
  bool insert(DocumentHash hash);
  bool contains(DocumentHash hash) const;

 private:
  using Key = std::array<std::uint32_t, 3>;  ///< all zeros: a free slot
  struct Table {
    std::vector<Key> slots = std::vector<Key>(8);
    std::size_t used = 0;

    /// The slot that has the key, or the free one where it belongs.
    std::size_t find(const Key& key) const;
  };
  static Key key_of(DocumentHash hash);

  std::array<Table, 256> tables_;  ///< by the highest byte of DocumentHash::other
};

}  // namespace teson::data
