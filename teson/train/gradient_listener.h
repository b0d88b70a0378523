#pragma once

#include <cstddef>

#include "teson/train/flat_layout.h"

namespace teson::train {

/// Is told during a backward pass which parts of its gradient are final, so that their all-reduce
/// can overlap the rest of the pass. A pass reports each element at most once, in any order, and
/// need not report any. Calls come from the pass's thread.
class GradientListener {
 public:
  virtual ~GradientListener() = default;

  /// The pass neither reads nor writes elements [begin, end) again. On a device this holds once the
  /// work that is queued on the current stream has run.
  virtual void on_final(std::size_t begin, std::size_t end) = 0;
  /// On a device: the whole pass is queued. Must precede any wait of the host for the device.
  virtual void on_queued() {}

  /// on_final for an entry of the layout, with the padding behind it.
  void on_final_entry(const FlatLayout& layout, std::size_t entry) {
    const bool is_last = entry + 1 == layout.entries.size();
    on_final(
        static_cast<std::size_t>(layout.entries[entry].offset),
        static_cast<std::size_t>(is_last ? layout.elements : layout.entries[entry + 1].offset));
  }
};

}  // namespace teson::train
