#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <string>

#include "teson/net/cipher.h"
#include "teson/train/group.h"
#include "teson/train/script/script.h"

namespace teson::train {

/// Values of some items of a round, by index.
using ItemValues = std::map<std::uint64_t, std::string>;

/// The values in a row, then their indices and sizes, and last the length of that row.
std::string pack_items(const ItemValues& values);
/// A single value, which may be large, takes over the memory of `text`.
Result<ItemValues> unpack_items(std::string text);

/// A collective of all groups that `column` connects: everybody's values. Of several values for one
/// item, the first counts. It includes Group::agree on the `status` of the work before it.
Result<ItemValues> gather_items(const Group& group, comm::Communicator& column,
                                const net::Cipher& cipher, const ItemValues& own,
                                const OnProgress& on_progress, const Result<void>& status = {});

/// There must be one for each of `count` items.
Result<Values> in_order(ItemValues all, std::size_t count);

}  // namespace teson::train
