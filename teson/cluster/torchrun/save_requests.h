#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <vector>

#include "teson/cluster/torchrun/nodes.h"

namespace teson::cluster::torchrun {

/// Has the frameworks of one attempt's ranks save at the same step. Each rank names its next step
/// boundary and waits there; all then save at the last of these.
class SaveRequests {
 public:
  /// For any report of a rank.
  void on_report(const Nodes& nodes, int world_size, RankReport kind, JsonFields& message);
  bool are_possible(int world_size) const {
    return !savers_.empty() && std::ssize(savers_) == world_size;
  }
  /// Does nothing until the number of complete `saves` has changed since the last request.
  void request(const Nodes& nodes, std::size_t saves);
  /// `snapshot`: that field of `save_at`, a JSON text. Only while it is idle.
  void request_snapshot(const Nodes& nodes, std::string snapshot);
  bool is_idle() const { return !is_holding_; }

 private:
  std::set<int> savers_;
  std::vector<std::int64_t> boundaries_;
  std::optional<std::size_t> saves_before_;
  bool is_holding_ = false;
  bool wants_checkpoint_ = false;
  std::string snapshot_;
};

}  // namespace teson::cluster::torchrun
