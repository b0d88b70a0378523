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
  return open_.get();
}

void LaneGradients::drop_lane() {
  if (open_) spare_.push_back(std::move(open_));
}

void LaneGradients::finish_lane(int lane) {
  TESON_CHECK(open_ != nullptr);
  TESON_CHECK(!holds(lane), lane);
  TreeNode node{0, lane};
  Array buffer = std::move(open_);
  const TreeNode root = root_of(lanes_);
  while (node.level < root.level) {
    const auto [first, last] = lanes_of(sibling_of(node), lanes_);
    if (first != last) {
      const auto sibling = nodes_.find(first);
      if (sibling == nodes_.end() || sibling->second.first != sibling_of(node)) break;
      Array other = std::move(sibling->second.second);
      nodes_.erase(sibling);
      if (node.index % 2 != 0) std::swap(buffer, other);
      arrays_.add(buffer.get(), other.get(), elements_);
      spare_.push_back(std::move(other));
    }
    node = parent_of(node);
  }
  nodes_.emplace(lanes_of(node, lanes_).first, std::pair(node, std::move(buffer)));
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

}  // namespace teson::train
