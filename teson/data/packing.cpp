#include "teson/data/packing.h"

#include <iterator>
#include <map>

#include "teson/base/check.h"
#include "teson/data/sampler.h"

namespace teson::data {
namespace {

constexpr int pair_tries_max = 64;

// The items that are not packed yet.
class Pool {
 public:
  explicit Pool(std::span<const std::uint32_t> lengths)
      : lengths_(lengths), order_(lengths.size(), 0, 0), taken_(lengths.size()) {
    for (std::size_t place = lengths.size(); place-- > 0;) {
      const auto item = static_cast<std::uint32_t>(order_(place));
      by_length_[lengths[item]].push_back(item);
    }
  }

  bool empty() const { return by_length_.empty(); }
  std::uint32_t longest() const { return by_length_.rbegin()->first; }

  std::uint32_t take(std::uint32_t length) {
    const auto found = by_length_.find(length);
    const std::uint32_t item = found->second.back();
    found->second.pop_back();
    if (found->second.empty()) by_length_.erase(found);
    taken_[item] = true;
    return item;
  }

  // The length to put next into a row with this much room; 0 if nothing fits.
  std::uint32_t choose(std::uint32_t room) {
    if (empty() || shortest() > room) return 0;
    if (by_length_.contains(room)) return room;
    while (taken_[order_(next_)])
      ++next_;
    const std::uint32_t drawn = lengths_[order_(next_)];
    if (drawn < room && has_partner(drawn, room)) return drawn;
    if (drawn + shortest() + longest() <= room) return drawn;
    if (const std::uint32_t first = first_of_pair(room)) return first;
    if (drawn + 2 * shortest() <= room) return drawn;
    if (3 * shortest() <= room) return shortest();
    return std::prev(by_length_.upper_bound(room))->first;
  }

 private:
  std::uint32_t shortest() const { return by_length_.begin()->first; }

  bool has_partner(std::uint32_t length, std::uint32_t room) const {
    const auto found = by_length_.find(room - length);
    return found != by_length_.end() && (found->first != length || found->second.size() > 1);
  }

  // Pairs of like lengths come first, which saves the shortest items.
  std::uint32_t first_of_pair(std::uint32_t room) const {
    auto at = by_length_.lower_bound((room + 1) / 2);
    for (int tries = 0; tries < pair_tries_max && at != by_length_.end() && at->first < room;
         ++tries, ++at) {
      if (has_partner(at->first, room)) return at->first;
    }
    return 0;
  }

  std::span<const std::uint32_t> lengths_;
  Permutation order_;
  std::vector<bool> taken_;
  std::size_t next_ = 0;  // all items before this place of the order are taken
  std::map<std::uint32_t, std::vector<std::uint32_t>> by_length_;  // the next one last
};

}  // namespace

Packing pack(std::span<const std::uint32_t> lengths, std::uint32_t capacity) {
  TESON_CHECK(lengths.size() <= UINT32_MAX, lengths.size());
  Packing packing;
  if (lengths.empty()) return packing;
  packing.items.reserve(lengths.size());
  Pool pool(lengths);
  while (!pool.empty()) {
    TESON_CHECK(pool.longest() > 0 && pool.longest() <= capacity, pool.longest(), capacity);
    std::uint32_t room = capacity;
    for (std::uint32_t length = pool.longest(); length > 0; length = pool.choose(room)) {
      packing.items.push_back(pool.take(length));
      room -= length;
    }
    packing.row_ends.push_back(static_cast<std::uint32_t>(packing.items.size()));
  }
  return packing;
}

Packing unpacked(std::size_t items) {
  TESON_CHECK(items < UINT32_MAX, items);
  Packing packing;
  for (std::uint32_t item = 0; item < items; ++item) {
    packing.items.push_back(item);
    packing.row_ends.push_back(item + 1);
  }
  return packing;
}

}  // namespace teson::data
