#include "teson/train/parallel/tree_sum.h"

#include "teson/base/check.h"

namespace teson::train {
namespace {

float* subtree_sum(Arrays& arrays, const Terms& terms, TreeNode node, std::size_t elements) {
  if (const auto term = terms.find(node); term != terms.end()) return term->second;
  if (node.level == 0) return nullptr;
  float* const left = subtree_sum(arrays, terms, left_child_of(node), elements);
  float* const right = subtree_sum(arrays, terms, right_child_of(node), elements);
  if (left == nullptr) return right;
  if (right != nullptr) arrays.add(left, right, elements);
  return left;
}

}  // namespace

float* tree_sum(Arrays& arrays, const Terms& terms, int lanes, std::size_t elements) {
  float* const sum = subtree_sum(arrays, terms, root_of(lanes), elements);
  TESON_CHECK(sum != nullptr, terms.size(), lanes);
  return sum;
}

}  // namespace teson::train
