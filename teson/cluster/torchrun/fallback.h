#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "teson/cluster/torchrun/job_progress.h"

namespace teson::cluster::torchrun {

/// The checkpoint that a node has handed to the script. No paths: the script chooses.
struct Choice {
  std::vector<std::string> paths{};
  bool has_earlier = false;
  std::vector<std::string> words{};  ///< of --resume, filled in
};

/// Makes sure that an attempt finds a checkpoint that loads. Ranks keep the files that they replace
/// under labels (python/teson/torchrun/protection.py), and this decides which are put back.
class Fallback {
 public:
  /// `inherits`: it also settles what the last session has left.
  Fallback(JobProgress& job, bool inherits);

  /// What the attempt with this label changes is undone, unless its resume is accepted.
  void on_unchecked_attempt(const std::string& label);
  void on_accepted(bool keeps_files);
  /// The run is about to be replaced by a new one. Only one earlier run keeps its files.
  void on_new_run();
  /// An attempt has failed before its first step. Returns whether the next gets another checkpoint.
  bool on_failed_start(const Choice& choice);
  /// Takes back the saves that a failure has interrupted, or a --resume that was only a try.
  /// Returns whether there was any such thing. `refusal`: the error if that does not help.
  bool on_wrong_state(const Choice& choice, const std::string& refusal = "");
  /// The earlier checkpoint was no better, so the user gets the files as the script has left them.
  void give_up(job::RunEnd& end);
  void on_new_checkpoint() { rejected_.clear(); }

  /// What the run has done so far, as the class Past of python/teson/torchrun/messages.py.
  /// `lists_files`: the inputs include the files, which are many, and which only one node needs.
  nlohmann::ordered_json past(const job::Config& config, bool lists_files = false) const;
  bool has_given_way() const { return !rejected_.empty() || !undone_.empty(); }
  /// What the nodes must do while no rank runs; `on_restored` once all have.
  const std::vector<std::string>& to_restore() const { return restore_; }
  void on_restored();
  std::vector<std::string> take_obsolete();

 private:
  bool undo_unfinished_saves();
  bool reject(const Choice& choice);

  JobProgress& job_;
  Notes& notes_ = job_.history.notes;
  std::vector<std::string> restore_, obsolete_, undone_;  ///< labels
  std::vector<std::string> rejected_;                     ///< paths
  std::string refusal_;
  int failed_starts_ = 0;
};

}  // namespace teson::cluster::torchrun
