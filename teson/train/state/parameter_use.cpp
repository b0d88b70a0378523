#include "teson/train/state/parameter_use.h"

#include "teson/train/group.h"

namespace teson::train {

void ParameterUse::add(std::span<const std::uint8_t> used) {
  for (std::size_t i = 0; i < counts_.size(); ++i)
    counts_[i] += static_cast<float>(used[i]);
}

Result<std::vector<float>> ParameterUse::sum(const Group& group) const {
  if (counts_.empty()) return counts_;
  std::vector<float> all;
  std::vector<std::size_t> cuts{0};
  for (int rank = 0; rank < group.size(); ++rank) {
    all.insert(all.end(), counts_.begin(), counts_.end());
    cuts.push_back(all.size());
  }
  TESON_TRY_VOID(group.all_gather_shares(std::span(all), cuts));
  for (std::size_t i = counts_.size(); i < all.size(); ++i)
    all[i % counts_.size()] += all[i];
  all.resize(counts_.size());
  return all;
}

}  // namespace teson::train
