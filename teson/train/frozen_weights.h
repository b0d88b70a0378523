#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "teson/base/error.h"
#include "teson/train/flat_layout.h"

namespace teson::train {

/// Parameters that passes read and no step changes, such as the base model under LoRA. They exist
/// in the compute dtype only. They have no gradient or optimizer state and are in no checkpoint or
/// state transfer: every process loads what it needs.
struct FrozenWeights {
  FlatLayout layout;
  /// `layout.elements` numbers as passes read them, from allocate_pages, so that shared memory can
  /// take their place. They are zero and take no memory until they are loaded.
  std::span<std::byte> pages;
  /// Writes the values of elements [begin, end), whole blocks, into `pages`.
  std::function<Result<void>(std::int64_t begin, std::int64_t end)> load;
};

/// Numbers the buckets of both kinds in one list: frozen elements follow the trained ones without a
/// gap. `frozen` may be empty.
inline std::vector<std::int64_t> join_buckets(std::vector<std::int64_t> trained,
                                              std::span<const std::int64_t> frozen) {
  const std::int64_t first = trained.back();
  for (const std::int64_t cut : frozen)
    if (cut > 0) trained.push_back(first + cut);
  return trained;
}

}  // namespace teson::train
