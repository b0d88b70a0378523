#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <string>
#include <utility>

#include "teson/train/group.h"
#include "teson/train/script/script.h"

namespace teson::train {

/// Values of some items of a round, by index.
using ItemValues = std::map<std::uint64_t, std::string>;

/// Of several values for one item, the first counts.
inline Result<ItemValues> merge_items(const std::vector<std::string>& texts) {
  ItemValues all;
  for (const std::string& text : texts) {
    TESON_TRY(auto some, net::decode<ItemValues>(text));
    all.merge(some);
  }
  return all;
}

/// A collective of all groups that `column` connects: everybody's values.
inline Result<ItemValues> gather_items(const Group& group, comm::Communicator& column,
                                       const ItemValues& own, const OnProgress& on_progress) {
  std::string text = net::encode(own);
  if (group.size() > 1) {
    TESON_TRY(const auto of_group, group.gather_texts(text).and_then(merge_items));
    text = net::encode(of_group);
  }
  return group.texts_from_leaders(column, std::move(text), on_progress).and_then(merge_items);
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
