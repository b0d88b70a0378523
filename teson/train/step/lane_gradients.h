#pragma once

#include <cstddef>
#include <map>
#include <utility>
#include <vector>

#include "teson/base/lane_tree.h"
#include "teson/train/arrays.h"

namespace teson::train {

/// The gradients of the running step that this rank holds, as nodes of the lane tree: one flat fp32
/// buffer a node. Sibling nodes are merged (left + right) as soon as both are here, so a rank with
/// w lanes of an aligned block keeps at most ⌊log2 w⌋ + 1 buffers. Buffers are reused from step to
/// step. One thread.
class LaneGradients {
 public:
  /// arrays: where the buffers lie; outlives this. elements: floats in each; lanes: leaves of the
  /// tree.
  LaneGradients(Arrays& arrays, std::size_t elements, int lanes);

  /// A buffer for the next lane's gradient, with undefined contents. Valid until finish_lane or
  /// drop_lane.
  float* begin_lane();
  /// The buffer of begin_lane now holds the whole gradient of `lane`.
  void finish_lane(int lane);
  /// Forgets the lane that was begun.
  void drop_lane();

  bool holds(int lane) const;
  /// The nodes held, in order of their first lane: disjoint and as few as possible.
  std::vector<TreeNode> nodes() const;
  /// Their buffers, in the same order. Valid until the next call that is not const.
  std::vector<float*> parts() const;
  /// Forgets all nodes: the step is over.
  void clear();
  /// The same; takes no memory until the next lane.
  void free();

 private:
  Arrays& arrays_;
  std::size_t elements_;
  int lanes_;
  std::map<int, std::pair<TreeNode, Array>> nodes_;  // by first lane
  Array open_;
  std::vector<Array> spare_;
};

}  // namespace teson::train
