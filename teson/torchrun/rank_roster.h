#pragma once

#include <map>

#include "teson/base/json.h"
#include "teson/torchrun/messages.h"

namespace teson::torchrun {

/// Which ranks have joined one attempt, and where their script stands. Pure.
class RankRoster {
 public:
  /// `processes`: how many all nodes launch.
  void on_started(int processes) { processes_ = processes; }
  void on_hooked() { has_hooks_ = true; }
  /// A handler of the script has got a forwarded signal.
  void on_signalled() { was_signalled_ = true; }
  /// Returns false, and ignores the report, if the rank has joined on another node. Under an inner
  /// launcher, a launched process may have the number of such a rank.
  bool on_report(int node, int rank, RankReport kind, JsonFields& message) {
    if (kind == RankReport::joined) node_of_[rank] = node;
    if (node_of_.contains(rank) && node_of_[rank] != node) return false;
    if (kind == RankReport::joined) has_own_timeout_ |= message.flag("has_own_timeout");
    if (kind == RankReport::stage_began) is_in_stage_ = true;
    if (kind == RankReport::stage_ended) {
      is_in_stage_ = false;
      has_ended_stage_ = true;
      was_signalled_ = false;
    }
    return true;
  }

  int processes() const { return processes_; }
  bool is_empty() const { return node_of_.empty(); }
  /// Whether the launched processes have started further ranks.
  bool has_inner_launcher() const { return std::ssize(node_of_) > processes_; }
  /// Returns 0 for a rank that has not joined.
  int node_of(int rank) const { return node_of_.contains(rank) ? node_of_.at(rank) : 0; }
  /// Whether a Python process has loaded Tesón's hooks.
  bool has_hooks() const { return has_hooks_; }
  /// Whether the script has set a timeout for its collectives.
  bool has_own_timeout() const { return has_own_timeout_; }
  /// Whether the script is in a framework's training loop that Tesón resumes.
  bool is_in_stage() const { return is_in_stage_; }
  bool is_past_stage() const { return has_ended_stage_ && !is_in_stage_; }
  /// Whether an exit with 0 would come early, as at a time limit.
  bool has_work_left() const { return is_in_stage_ || was_signalled_; }

 private:
  int processes_ = 0;
  std::map<int, int> node_of_;
  bool has_hooks_ = false;
  bool has_own_timeout_ = false;
  bool is_in_stage_ = false;
  bool has_ended_stage_ = false;
  bool was_signalled_ = false;
};

}  // namespace teson::torchrun
