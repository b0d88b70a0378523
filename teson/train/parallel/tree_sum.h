#pragma once

#include <cstddef>
#include <map>

#include "teson/base/lane_tree.h"
#include "teson/train/arrays.h"

namespace teson::train {

/// The values of disjoint nodes of a lane tree.
using Terms = std::map<TreeNode, float*>;

/// Adds the terms along the tree of `lanes` leaves, in place, with the bits of comm::MergePlan.
/// Returns the leftmost term, which then holds the sum. There is at least one, and all lie in one
/// array.
float* tree_sum(Arrays& arrays, const Terms& terms, int lanes, std::size_t elements);
/// The same for the terms under `node`. Null if there is none.
float* subtree_sum(Arrays& arrays, const Terms& terms, TreeNode node, std::size_t elements);

}  // namespace teson::train
