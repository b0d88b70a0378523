#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <string>

#include "teson/train/group.h"
#include "teson/train/script/script.h"

namespace teson::train {

/// Values of some items of a round, by index.
using ItemValues = std::map<std::uint64_t, std::string>;

/// A collective: everybody's values. Of several for one item, the lowest rank's counts.
inline Result<ItemValues> gather_items(comm::Communicator& ranks, const ItemValues& own,
                                       const std::function<void()>& on_progress) {
  TESON_TRY(const auto texts, gather_texts(ranks, net::encode(own), on_progress));
  ItemValues all;
  for (const std::string& text : texts) {
    TESON_TRY(auto some, net::decode<ItemValues>(text));
    all.merge(some);
  }
  return all;
}

/// There must be one for each of `count` items.
inline Result<Values> in_order(ItemValues all, std::size_t count) {
  Values values;
  for (auto& [index, value] : all) {
    if (index == values.size()) values.push_back(std::move(value));
  }
  if (values.size() == count) return values;
  return fail(ErrorKind::failed, "no worker has sent item " + std::to_string(values.size()));
}

}  // namespace teson::train
