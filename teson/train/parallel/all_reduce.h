#pragma once

#include <functional>
#include <span>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/lane_tree.h"
#include "teson/train/arrays.h"
#include "teson/train/parallel/column.h"

namespace teson::train {

/// The arguments of an all-reduce in device memory. Sizes, `lanes` and `held` are the same on all
/// ranks.
struct AllReduce {
  int lanes = 0;                            ///< leaves of the tree
  std::vector<std::vector<TreeNode>> held;  ///< by rank, disjoint
  std::vector<float*> parts;                ///< the values of this rank's nodes
  std::span<float> sum;
  std::span<float> scratch;
  std::function<void()> on_progress = [] {};
};

/// Adds all ranks' parts along the lane tree, with the bits of Communicator::reduce_parts. The
/// parts are only read, so they can be reduced again after a failure, which leaves `sum` undefined.
Result<void> all_reduce(const Column& column, Arrays& arrays, const AllReduce& job);

}  // namespace teson::train
