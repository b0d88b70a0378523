#include "teson/train/step/lane_gradients.h"

#include <algorithm>
#include <utility>

#include "teson/base/check.h"

namespace teson::train {

LaneGradients::LaneGradients(Arrays& arrays, std::size_t elements, int lanes)
    : arrays_(arrays), elements_(elements), lanes_(lanes) {}

void LaneGradients::reserve(std::size_t buffers) {
  for (; reserved_ < buffers; ++reserved_)
    spare_.push_back(arrays_.allocate(elements_));
}

// Lanes mostly come in order, so the first node is the last to be needed.
void LaneGradients::offload_one() {
  auto& [first, held] =
      *std::ranges::find_if(nodes_, [](const auto& each) { return !each.second.is_offloaded; });
  Array copy = host_arrays({})->allocate(elements_);
  arrays_.read(held.values.get(), {copy.get(), elements_});
  spare_.push_back(std::exchange(held.values, std::move(copy)));
  held.is_offloaded = true;
  displaced_ = first;
}

float* LaneGradients::begin_lane() {
  TESON_CHECK(!open_);
  displaced_.reset();
  if (spare_.empty() && reserved_ > 0) offload_one();
  if (spare_.empty()) spare_.push_back(arrays_.allocate(elements_));
  open_ = std::move(spare_.back());
  spare_.pop_back();
  merged_begin_ = merged_end_ = 0;
  return open_.get();
}

void LaneGradients::drop_lane() {
  if (!open_) return;
  if (!displaced_) return spare_.push_back(std::move(open_));
  Held& held = nodes_.at(*displaced_);
  arrays_.write({held.values.get(), elements_}, open_.get());
  held = {held.node, std::move(open_)};
}

LaneGradients::Merge LaneGradients::merge_of(int lane) const {
  TESON_CHECK(open_ != nullptr && !holds(lane), lane);
  Merge merge{{0, lane}, {}};
  for (; merge.node.level < root_of(lanes_).level; merge.node = parent_of(merge.node)) {
    const auto [first, last] = lanes_of(sibling_of(merge.node), lanes_);
    if (first == last) continue;
    const auto sibling = nodes_.find(first);
    if (sibling == nodes_.end() || sibling->second.node != sibling_of(merge.node)) break;
    merge.siblings.push_back(first);
  }
  return merge;
}

// Addition commutes, so the sum can always go into the open buffer.
void LaneGradients::add_siblings(const Merge& merge, std::size_t begin, std::size_t end) {
  if (begin == end) return;
  for (const int sibling : merge.siblings) {
    const Held& held = nodes_.at(sibling);
    const std::size_t most =
        held.is_offloaded ? std::min<std::size_t>(end - begin, 64 * flat_block) : end - begin;
    const Array staged = held.is_offloaded ? arrays_.allocate(most) : Array();
    for (std::size_t first = begin; first < end; first += most) {
      const std::span terms(held.values.get() + first, std::min(most, end - first));
      if (staged) arrays_.write(terms, staged.get());
      arrays_.add(open_.get() + first, staged ? staged.get() : terms.data(), terms.size());
    }
  }
}

void LaneGradients::merge_early(int lane, std::size_t begin, std::size_t end) {
  if (merged_begin_ == merged_end_) merged_begin_ = merged_end_ = end;
  TESON_CHECK(begin <= end && end == merged_begin_ && end <= elements_, begin, end, merged_begin_);
  add_siblings(merge_of(lane), begin, end);
  merged_begin_ = begin;
}

void LaneGradients::finish_lane(int lane) {
  const Merge merge = merge_of(lane);
  add_siblings(merge, 0, merged_begin_);
  add_siblings(merge, merged_end_, elements_);
  for (const int sibling : merge.siblings) {
    Held held = std::move(nodes_.extract(sibling).mapped());
    if (!held.is_offloaded) spare_.push_back(std::move(held.values));
  }
  nodes_.emplace(lanes_of(merge.node, lanes_).first, Held{merge.node, std::move(open_)});
}

bool LaneGradients::holds(int lane) const {
  auto after = nodes_.upper_bound(lane);
  if (after == nodes_.begin()) return false;
  return lane < lanes_of(std::prev(after)->second.node, lanes_).second;
}

std::vector<TreeNode> LaneGradients::nodes() const {
  std::vector<TreeNode> list;
  for (const auto& [first, entry] : nodes_)
    list.push_back(entry.node);
  return list;
}

std::vector<float*> LaneGradients::parts() const {
  std::vector<float*> list;
  for (const auto& [first, entry] : nodes_)
    list.push_back(entry.values.get());
  return list;
}

std::vector<bool> LaneGradients::offloaded() const {
  std::vector<bool> list;
  for (const auto& [first, entry] : nodes_)
    list.push_back(entry.is_offloaded);
  return list;
}

std::vector<float*> LaneGradients::parts_after(int lane) const {
  const auto [first, last] = lanes_of(merge_of(lane).node, lanes_);
  std::vector<float*> list;
  for (auto node = nodes_.begin(); node != nodes_.lower_bound(first); ++node)
    list.push_back(node->second.values.get());
  list.push_back(open_.get());
  for (auto node = nodes_.lower_bound(last); node != nodes_.end(); ++node)
    list.push_back(node->second.values.get());
  return list;
}

void LaneGradients::clear() {
  drop_lane();
  for (auto& [first, entry] : nodes_)
    if (!entry.is_offloaded) spare_.push_back(std::move(entry.values));
  nodes_.clear();
}

void LaneGradients::free() {
  clear();
  spare_.clear();
  reserved_ = 0;
}

void LaneGradients::reshape(std::size_t elements, int lanes) {
  elements == elements_ ? clear() : free();
  elements_ = elements;
  lanes_ = lanes;
}

}  // namespace teson::train
