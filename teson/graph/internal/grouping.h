#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "teson/graph/graph.h"

namespace teson::graph {

/// Which nodes of a graph become one region each.
class Grouping {
 public:
  explicit Grouping(const Graph& graph);

  struct Group {
    std::int64_t rows = 0, columns = 0;
    std::vector<std::size_t> places;  ///< in Graph::nodes, ascending
  };
  const std::vector<Group>& groups() const { return groups_; }

  const std::vector<std::int32_t>& makers() const { return makers_; }
  /// The value that `value` shows in other sizes, with all elements in the same order.
  ValueId reshaped(ValueId value) const;
  /// The value that `value` is a view of, or else itself.
  ValueId viewed(ValueId value) const;
  /// Whether a value is read by a node that no region replaces, or after the run.
  bool leaves_regions(ValueId value) const;
  /// The element-wise node that makes `value` of one array of its size, if a region that repeats
  /// that node, and those before it, reads no more bytes than `value` has. Otherwise null.
  const Node* cheap_maker(ValueId value, Phase phase) const;

 private:
  enum class Role : std::uint8_t {
    fixed,    // stays as it is
    view,     // no work
    region,   // element-wise work
    adds,     // a column sum to a gradient
    skipped,  // computed by those who read it
  };
  struct Item {
    Role role = Role::fixed;
    std::int64_t rows = 0, columns = 0;
    std::vector<ValueId> reads;
    bool column_sum = false;
    std::int64_t gap = 0;  // of a region's node: it runs before the fixed node of this number
  };

  bool fits_region(std::size_t place, Item& item) const;
  bool adds_column_sum(const Node& node) const;
  void classify();
  void place_in_gaps();
  std::int64_t shared_gap(std::size_t place, std::int64_t earliest) const;
  void cut_gap(std::vector<std::size_t> places);
  bool can_join(const Item& item, const Group& group) const;

  const Graph& graph_;
  std::vector<std::int32_t> makers_;
  std::vector<Item> items_;                        // by node
  std::vector<std::vector<std::size_t>> readers_;  // by value, of it and its views
  std::vector<std::uint8_t> done_;                 // by node: in a group that is complete
  std::vector<Group> groups_;
};

}  // namespace teson::graph
