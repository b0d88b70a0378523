#include "teson/train/flat_layout.h"

#include <algorithm>
#include <utility>

#include "teson/base/check.h"
#include "teson/plan/buckets.h"

namespace teson::train {

void FlatLayout::add(FlatEntry entry) {
  entry.offset = elements;
  entry.elements = job::elements_of(entry.shape);
  TESON_CHECK(entry.elements > 0, entry.name, entry.elements);
  TESON_CHECK(find(entry.name) == nullptr, entry.name);
  const std::int64_t end = entry.offset + entry.elements;
  for (std::int64_t begin = entry.offset; begin < end; begin += flat_block)
    blocks.push_back({begin, std::min(end, begin + flat_block), entry.decay, entry.is_averaged()});
  elements = (end + flat_alignment - 1) / flat_alignment * flat_alignment;
  entries.push_back(std::move(entry));
}

std::vector<std::int64_t> FlatLayout::buckets(const std::vector<std::string>& modules,
                                              std::optional<double> bucket_mb) const {
  return plan::cut_by_name(entries, elements, modules, bucket_mb);
}

const FlatEntry* FlatLayout::find(const std::string& name) const {
  const auto found = std::ranges::find(entries, name, &FlatEntry::name);
  return found == entries.end() ? nullptr : &*found;
}

}  // namespace teson::train
