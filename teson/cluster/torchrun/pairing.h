#pragma once

#include <map>
#include <utility>
#include <vector>

namespace teson::cluster::torchrun {

/// Finds the nodes whose links are bad, in rounds of tests between two nodes each. A failed test
/// does not tell which of the two is at fault, so both are paired again with nodes that have
/// passed. Rates are in bytes per second, and 0 for a failure. Pure.
class Pairing {
 public:
  using Pair = std::pair<int, int>;

  void add(int node) { rates_[node]; }
  /// A node is in at most one of these pairs. Empty: there is nothing more to learn.
  std::vector<Pair> next_round();
  void measured(Pair pair, double rate);

  double best(int node) const;
  /// The median of the best rates of the nodes that have completed a test.
  double typical() const { return typical_; }
  /// Whether it has reached a good part of that.
  bool has_passed(int node) const;
  /// Whether it has never passed, although two of its partners have with others.
  bool is_bad(int node) const;

 private:
  std::map<int, std::map<int, double>> rates_;  ///< by node and partner
  double typical_ = 0;
  int rounds_ = 0;
};

}  // namespace teson::cluster::torchrun
