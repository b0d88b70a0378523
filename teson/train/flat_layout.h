#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "teson/job/parameter_table.h"

namespace teson::train {

/// A parameter in flat storage. Its offset is a multiple of flat_alignment.
using FlatEntry = job::Parameter;

/// Each parameter starts at a multiple of 16 floats (64 bytes, a cache line), and the total is one
/// too.
inline constexpr std::int64_t flat_alignment = 16;

/// Blocks in which element-wise work is dealt to threads and sums are taken. Part of the
/// arithmetic: changing it changes the bits of the gradient norm.
inline constexpr std::int64_t flat_block = 64 * 1024;

/// A piece of one parameter: elements [begin, end) of flat storage. Blocks are counted from each
/// parameter's start, so they do not depend on where it lies.
struct FlatBlock {
  std::int64_t begin = 0;
  std::int64_t end = 0;
  bool decay = false;
  bool averaged = false;

  bool operator==(const FlatBlock&) const = default;
};

/// The table of flat storage: weights, gradients and both moments all have it. The gaps between
/// parameters hold zeros in each of them, always.
struct FlatLayout {
  std::vector<FlatEntry> entries;  ///< in the model's order of parameters
  std::vector<FlatBlock> blocks;   ///< in the order of entries; none crosses into another parameter
  std::int64_t elements = 0;       ///< of the whole storage, gaps included

  /// Appends a parameter at the next aligned offset.
  void add(FlatEntry entry);
  /// Cuts the storage into buckets, bucket i being elements [cut[i], cut[i + 1]): neighbours that
  /// belong to one module. That is the outermost one that fits one of the patterns; other
  /// parameters belong to their own module. Without patterns a bucket is as many blocks as fit
  /// `bucket_mb`, or parts of a larger one, such as "model.layers.3.mlp" (plan::cut_buckets).
  std::vector<std::int64_t> buckets(const std::vector<std::string>& modules,
                                    std::optional<double> bucket_mb = std::nullopt) const;
  /// The entry of that name, or null.
  const FlatEntry* find(const std::string& name) const;
};

}  // namespace teson::train
