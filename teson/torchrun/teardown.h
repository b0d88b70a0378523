#pragma once

#include <optional>
#include <set>
#include <vector>

#include "teson/base/clock.h"
#include "teson/torchrun/failures.h"
#include "teson/torchrun/stalls.h"

namespace teson::torchrun {

/// Collects how the ranks of one attempt fail and exit, and says when the remaining ranks have been
/// given enough time. Pure.
class Teardown {
 public:
  void on_failed(RankFailure failure, Instant now);
  /// `may_be_slow`: Tesón has chosen the limit, and a longer one might have been enough.
  void on_hang(RankFailure failure, bool may_be_slow);
  /// The rank's script has ended by itself, while the attempt was still running.
  void on_returned(int rank) { returned_.push_back(rank); }
  /// `survives`: the process has outlived SIGKILL.
  void on_exited(int node, bool is_clean, bool survives, Instant now);
  // These two return how many nodes have come so far.
  int on_node_ended() { return ++nodes_ended_; }
  int on_node_settled() { return ++nodes_settled_; }

  /// One rank may save while the others wait for it, so all nodes must be idle in the same poll.
  void begin_poll() { idle_nodes_.clear(); }
  /// Returns how many nodes count as idle in this poll.
  int on_idle(int node, Instant now);

  bool has_failed() const { return !failures_.empty(); }
  /// Whether the failure that was reported first is an exception.
  bool has_raised() const { return has_failed() && !failures_.front().traceback.empty(); }
  /// Whether the rank that has failed first should have exited by now.
  bool is_exit_overdue(Instant now) const;
  bool have_all_returned(int world_size) const { return std::ssize(returned_) >= world_size; }
  bool has_clean_exits() const { return has_clean_exits_; }
  bool may_be_slow() const { return may_be_slow_; }
  const std::set<int>& nodes_with_survivors() const { return nodes_with_survivors_; }

  // These two require `has_failed`.
  RankFailure first_failure(const Stalls& stalls) const;
  /// Whether a GPU or a link of any host could have caused the first failure.
  bool has_hidden_cause(const Stalls& stalls) const;

 private:
  std::vector<RankFailure> failures_;  ///< in the order of arrival
  Instant failed_at_{};
  Instant last_exit_at_{};
  std::vector<int> returned_;
  std::set<int> idle_nodes_;
  std::set<int> nodes_with_survivors_;
  int nodes_ended_ = 0;
  int nodes_settled_ = 0;
  bool has_clean_exits_ = true;
  bool may_be_slow_ = false;
};

}  // namespace teson::torchrun
