#include "teson/train/step/overlapped_wave.h"

#include <algorithm>

#include "teson/base/check.h"

namespace teson::train {

void OverlappedWave::on_final(std::size_t begin, std::size_t end) {
  const std::span<const std::size_t> cuts = reduction_.cuts();
  end = std::min(end, cuts.front());
  if (begin >= end) return;
  const bool is_new = ahead_.emplace(end, begin).second;
  TESON_CHECK(is_new && end <= final_from_, begin, end, final_from_);
  while (const auto adjacent = ahead_.extract(final_from_))
    final_from_ = adjacent.mapped();
  for (; released_ + 1 < cuts.size() && cuts[released_ + 1] >= final_from_; ++released_) {
    gradients_.merge_early(wave_, cuts[released_ + 1], cuts[released_]);
    reduction_.release();
  }
}

}  // namespace teson::train
