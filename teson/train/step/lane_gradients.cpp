#include "teson/train/step/lane_gradients.h"

#include <algorithm>
#include <utility>

#include "teson/base/check.h"

namespace teson::train {

LaneGradients::LaneGradients(Arrays& arrays, std::size_t elements, int lanes, LaneMemory* memory)
    : arrays_(arrays), elements_(elements), lanes_(lanes), memory_(memory) {}

// Lanes mostly come in order, so the first node is the last to be needed.
void LaneGradients::make_room() {
  for (auto& [first, held] : nodes_) {
    if (held.is_offloaded) continue;
    if (Array copy = memory_->offload_if_full(held.values.get())) {
      held = {held.node, std::move(copy), /*is_offloaded=*/true};
      displaced_ = first;
    }
    return;
  }
}

void LaneGradients::recycle(Array buffer) {
  if (buffer && memory_ == nullptr) spare_.push_back(std::move(buffer));
}

float* LaneGradients::begin_lane() {
  TESON_CHECK(!open_);
  merged_begin_ = merged_end_ = 0;
  if (memory_ != nullptr) {
    make_room();
    return memory_->is_allocated_by_pass() ? nullptr : open_lane();
  }
  if (spare_.empty()) spare_.push_back(arrays_.allocate(elements_));
  open_ = std::move(spare_.back());
  spare_.pop_back();
  return open_.get();
}

float* LaneGradients::open_lane() {
  if (!open_) open_ = memory_->take();
  return open_.get();
}

void LaneGradients::drop_lane() {
  if (!displaced_) return recycle(std::move(open_));
  Held& held = nodes_.at(*displaced_);
  displaced_.reset();
  arrays_.write({held.values.get(), elements_}, open_lane());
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
  // Staging must take far less memory than offloading saves.
  const auto staged_max = std::clamp<std::size_t>(elements_ / 16, flat_block, 64 * flat_block);
  for (const int sibling : merge.siblings) {
    const Held& held = nodes_.at(sibling);
    const std::size_t most = held.is_offloaded ? std::min(end - begin, staged_max) : end - begin;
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
  for (const int sibling : merge.siblings)
    recycle(std::move(nodes_.extract(sibling).mapped().values));
  displaced_.reset();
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
    recycle(std::move(entry.values));
  nodes_.clear();
}

void LaneGradients::free() {
  clear();
  spare_.clear();
}

void LaneGradients::reshape(std::size_t elements, int lanes) {
  elements == elements_ ? clear() : free();
  elements_ = elements;
  lanes_ = lanes;
}

}  // namespace teson::train
