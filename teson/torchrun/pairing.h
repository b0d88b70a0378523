#pragma once

#include <map>
#include <utility>
#include <vector>

namespace teson::torchrun {

/// Finds the nodes with bad links, in rounds of pairwise tests. A failed test does not tell which
/// node is at fault, so both nodes are paired again with nodes that have passed. Rates are in bytes
/// per second, and 0 for a failure. Pure.
class Pairing {
 public:
  using Pair = std::pair<int, int>;

  void add(int node) { rates_[node]; }
  /// Returns the pairs to test next, with each node in at most one pair. Empty: the tests are over.
  std::vector<Pair> next_round();
  void measured(Pair pair, double rate);

  double best(int node) const;
  /// The median of the best rates of the nodes that have completed a test.
  double typical() const { return typical_; }
  /// Whether the node's best rate exceeds LinkSurvey::slow_fraction of the typical rate.
  bool has_passed(int node) const;
  /// Whether the node has not passed, although at least two of its partners have.
  bool is_bad(int node) const;

 private:
  std::map<int, std::map<int, double>> rates_;  ///< by node and partner
  double typical_ = 0;
  int rounds_ = 0;
};

}  // namespace teson::torchrun
