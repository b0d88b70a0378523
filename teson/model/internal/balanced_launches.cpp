#include "teson/model/internal/balanced_launches.h"

#include <algorithm>
#include <cmath>
#include <limits>

namespace teson::model {

// Time is counted in tiles of 128 queries by 128 keys, which take one SM about 10 µs.
std::vector<std::size_t> balanced_launches(std::span<const std::int64_t> offsets,
                                           std::int64_t heads, std::int64_t window) {
  constexpr double multiprocessors = 132, tile = 128, tiles_per_launch = 5;
  const std::size_t documents = offsets.size() - 1;
  std::vector<double> tiles;
  for (std::size_t i = 0; i < documents; ++i) {
    const double blocks = std::ceil(static_cast<double>(offsets[i + 1] - offsets[i]) / tile);
    const double reach =
        window > 0 ? std::min(blocks, std::ceil(static_cast<double>(window) / tile) + 1) : blocks;
    tiles.push_back(reach * (blocks - (reach - 1) / 2));
  }
  // For the documents from i on: the least time, and the size of the first launch.
  std::vector<double> least(documents + 1, std::numeric_limits<double>::infinity());
  std::vector<std::size_t> first(documents);
  least.back() = 0;
  for (std::size_t i = documents; i-- > 0;) {
    double total = 0, largest = 0;
    for (std::size_t count = 1; count <= std::min(launch_documents_max, documents - i); ++count) {
      total += tiles[i + count - 1] * static_cast<double>(heads);
      largest = std::max(largest, tiles[i + count - 1]);
      const double splits =
          std::ceil(multiprocessors / static_cast<double>(count) / static_cast<double>(heads));
      // On average, the last long block is half done when the others run out.
      const double longest = largest / splits, spread = total / multiprocessors + longest / 2;
      const double time = tiles_per_launch + std::max(longest, spread) + least[i + count];
      if (time > least[i]) continue;
      least[i] = time;
      first[i] = count;
    }
  }
  std::vector<std::size_t> counts;
  for (std::size_t i = 0; i < documents; i += first[i])
    counts.push_back(first[i]);
  return counts;
}

}  // namespace teson::model
