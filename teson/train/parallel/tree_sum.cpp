#include "teson/train/parallel/tree_sum.h"

#include <algorithm>
#include <vector>

namespace teson::train {
namespace {

// Sums a subtree in one call if its terms are all nodes of one level, at equal distances in memory.
float* sum_if_regular(Arrays& arrays, const Terms& terms, TreeNode node, std::size_t elements) {
  for (int level = node.level - 1, count = 2; level >= 0; --level, count *= 2) {
    std::vector<float*> found;
    for (int i = 0; i < count && std::ssize(found) == i; ++i) {
      const auto term = terms.find({level, node.index * count + i});
      if (term != terms.end()) found.push_back(term->second);
    }
    if (found.empty()) continue;
    if (std::ssize(found) < count || !std::ranges::is_sorted(found)) return nullptr;
    const std::ptrdiff_t stride = found[1] - found[0];
    const auto is_uneven = [&](float* a, float* b) { return b - a != stride; };
    if (std::ranges::adjacent_find(found, is_uneven) != found.end()) return nullptr;
    const OrderedSum sum{{found[0], elements}, found[1], static_cast<std::size_t>(stride)};
    arrays.sum_in_order({&sum, 1}, count);
    return found[0];
  }
  return nullptr;
}

}  // namespace

float* tree_sum(Arrays& arrays, const Terms& terms, TreeNode node, std::size_t elements) {
  if (const auto term = terms.find(node); term != terms.end()) return term->second;
  if (node.level == 0) return nullptr;
  if (float* const sum = sum_if_regular(arrays, terms, node, elements)) return sum;
  float* const left = tree_sum(arrays, terms, left_child_of(node), elements);
  float* const right = tree_sum(arrays, terms, right_child_of(node), elements);
  if (left == nullptr) return right;
  if (right != nullptr) arrays.add(left, right, elements);
  return left;
}

}  // namespace teson::train
