#pragma once

#include <cstddef>
#include <map>

#include "teson/base/lane_tree.h"
#include "teson/train/arrays.h"

namespace teson::train {

/// The values of disjoint nodes of a lane tree.
using Terms = std::map<TreeNode, float*>;

/// Adds the terms under `node` along the tree, in place, with the bits of comm::MergePlan. Returns
/// the leftmost, which then holds the sum, or null if there is none. All lie in one array.
float* tree_sum(Arrays& arrays, const Terms& terms, TreeNode node, std::size_t elements);

}  // namespace teson::train
