#include "teson/train/step/lane_gradients.h"

#include <utility>

#include "teson/base/check.h"

namespace teson::train {

LaneGradients::LaneGradients(Arrays& arrays, std::size_t elements, int lanes)
    : arrays_(arrays), elements_(elements), lanes_(lanes) {}

float* LaneGradients::begin_lane() {
  TESON_CHECK(!open_);
  if (spare_.empty()) spare_.push_back(arrays_.allocate(elements_));
  open_ = std::move(spare_.back());
  spare_.pop_back();
  merged_begin_ = merged_end_ = 0;
  return open_.get();
}

void LaneGradients::drop_lane() {
  if (open_) spare_.push_back(std::move(open_));
}

LaneGradients::Merge LaneGradients::merge_of(int lane) const {
  TESON_CHECK(open_ != nullptr && !holds(lane), lane);
  Merge merge{{0, lane}, {}};
  for (; merge.node.level < root_of(lanes_).level; merge.node = parent_of(merge.node)) {
    const auto [first, last] = lanes_of(sibling_of(merge.node), lanes_);
    if (first == last) continue;
    const auto sibling = nodes_.find(first);
    if (sibling == nodes_.end() || sibling->second.first != sibling_of(merge.node)) break;
    merge.siblings.push_back(first);
  }
  return merge;
}

// Addition commutes, so the sum can always go into the open buffer.
void LaneGradients::add_siblings(const Merge& merge, std::size_t begin, std::size_t end) {
  if (begin == end) return;
  for (const int sibling : merge.siblings)
    arrays_.add(open_.get() + begin, nodes_.at(sibling).second.get() + begin, end - begin);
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
    spare_.push_back(std::move(nodes_.extract(sibling).mapped().second));
  nodes_.emplace(lanes_of(merge.node, lanes_).first, std::pair(merge.node, std::move(open_)));
}

bool LaneGradients::holds(int lane) const {
  auto after = nodes_.upper_bound(lane);
  if (after == nodes_.begin()) return false;
  return lane < lanes_of(std::prev(after)->second.first, lanes_).second;
}

std::vector<TreeNode> LaneGradients::nodes() const {
  std::vector<TreeNode> list;
  for (const auto& [first, entry] : nodes_)
    list.push_back(entry.first);
  return list;
}

std::vector<float*> LaneGradients::parts() const {
  std::vector<float*> list;
  for (const auto& [first, entry] : nodes_)
    list.push_back(entry.second.get());
  return list;
}

std::vector<float*> LaneGradients::parts_after(int lane) const {
  const auto [first, last] = lanes_of(merge_of(lane).node, lanes_);
  std::vector<float*> list;
  for (auto node = nodes_.begin(); node != nodes_.lower_bound(first); ++node)
    list.push_back(node->second.second.get());
  list.push_back(open_.get());
  for (auto node = nodes_.lower_bound(last); node != nodes_.end(); ++node)
    list.push_back(node->second.second.get());
  return list;
}

void LaneGradients::clear() {
  drop_lane();
  for (auto& [first, entry] : nodes_)
    spare_.push_back(std::move(entry.second));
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
