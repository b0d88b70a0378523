#pragma once

#include <cstddef>
#include <map>
#include <optional>
#include <vector>

#include "teson/base/lane_tree.h"
#include "teson/train/arrays.h"
#include "teson/train/step/lane_memory.h"

namespace teson::train {

/// The gradients of the running step that this rank holds, as nodes of the lane tree: one flat fp32
/// buffer a node. Sibling nodes are merged (left + right) as soon as both are here, so a rank with
/// w lanes of an aligned block keeps at most ⌊log2 w⌋ + 1 buffers. Buffers are reused from step to
/// step. One thread.
class LaneGradients {
 public:
  /// arrays: where the buffers lie; outlives this. elements: floats in each; lanes: leaves of the
  /// tree. With `memory`, buffers come from there and are freed as soon as possible, and a new lane
  /// may offload a held node to the host. The lane that was finished last always has its buffer.
  LaneGradients(Arrays& arrays, std::size_t elements, int lanes, LaneMemory* memory = nullptr);

  /// A buffer for the next lane's gradient, with undefined contents. Valid until finish_lane or
  /// drop_lane. Null if the pass allocates it; open_lane() then takes it from the LaneMemory.
  float* begin_lane();
  float* open_lane();
  /// Elements [begin, end) of that buffer are final for `lane`: merges them with the sums that are
  /// held, in place, ahead of finish_lane. Each later range must end where the previous one began.
  void merge_early(int lane, std::size_t begin, std::size_t end);
  /// The buffer of begin_lane now holds the whole gradient of `lane`.
  void finish_lane(int lane);
  /// Forgets the lane that was begun. The sums that are held are as they were.
  void drop_lane();

  bool holds(int lane) const;
  /// The nodes held, in order of their first lane: disjoint and as few as possible.
  std::vector<TreeNode> nodes() const;
  /// Their buffers, in the same order. Valid until the next call that is not const.
  std::vector<float*> parts() const;
  /// Which of these are offloaded.
  std::vector<bool> offloaded() const;
  /// What parts() will be after finish_lane(lane).
  std::vector<float*> parts_after(int lane) const;
  /// Forgets all nodes: the step is over.
  void clear();
  /// The same; takes no memory until the next lane.
  void free();
  /// Forgets all nodes, and takes other sizes.
  void reshape(std::size_t elements, int lanes);

 private:
  struct Held {
    TreeNode node;
    Array values;
    bool is_offloaded = false;
  };
  /// What a lane turns into when it is finished.
  struct Merge {
    TreeNode node;
    std::vector<int> siblings;  ///< keys of nodes_, in the order in which they are added
  };
  Merge merge_of(int lane) const;
  void add_siblings(const Merge& merge, std::size_t begin, std::size_t end);
  void make_room();
  void recycle(Array buffer);

  Arrays& arrays_;
  std::size_t elements_;
  int lanes_;
  LaneMemory* memory_;
  std::map<int, Held> nodes_;  // by first lane
  Array open_;
  std::size_t merged_begin_ = 0, merged_end_ = 0;  // of open_, by merge_early
  std::vector<Array> spare_;
  std::optional<int> displaced_;  // the node that was offloaded for the open lane
};

}  // namespace teson::train
