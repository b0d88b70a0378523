#pragma once

#include <cstddef>
#include <string>
#include <vector>

#include "teson/torchrun/job_progress.h"

namespace teson::torchrun {

/// The checkpoint that a node has handed to the script. Without `paths`, the script chooses.
struct Choice {
  std::vector<std::string> paths{};
  bool has_earlier = false;
  std::vector<std::string> words{};  ///< the arguments of --resume, with the paths filled in
};

/// Falls back to an earlier checkpoint when the newest does not load. Ranks keep the files that
/// they replace, grouped under labels (python/teson/torchrun/files/protection.py). This class
/// decides which kept files are restored and which are discarded.
class Fallback {
 public:
  /// `inherits`: this object also restores the files of an attempt that the last session left
  /// unchecked, and the saves that it left undone.
  Fallback(JobProgress& job, bool inherits);

  /// Saves are undone only now, so that a stop between two attempts finds them in place.
  void begin_attempt();
  /// Has the next attempt start from the checkpoint before Notes::unfinished_step. Returns false if
  /// that has been tried, or the earlier files are not kept.
  bool undo_last_save();
  /// Marks the file changes of the attempt with this label to be undone, unless its resume is
  /// accepted.
  void on_unchecked_attempt(const std::string& label);
  void on_accepted(bool keeps_files);
  /// The run is about to be replaced by a new one. Only one earlier run keeps its files.
  void on_new_run();
  /// An attempt has failed before its first step. Returns whether the next attempt gets another
  /// checkpoint.
  bool on_failed_start(const Choice& choice);
  /// Undoes the saves that a failure has interrupted, and rejects `choice` if no complete
  /// checkpoint was seen. Returns whether either happened. `refusal`: the error to report if
  /// undoing the saves does not help.
  bool on_wrong_state(const Choice& choice, const std::string& refusal = "");
  /// The earlier checkpoint was no better, so the user gets the files as the script has left them.
  void give_up(job::RunEnd& end);
  /// The job stops before the earlier checkpoint has proved better, so the undone saves are put
  /// back. A later attempt can undo them again.
  void put_back();
  void on_new_checkpoint() { rejected_.clear(); }

  /// What the run has done so far, as the class Past of python/teson/torchrun/messages.py.
  /// `lists_files`: the inputs include the files, which are many, and which only one node needs.
  nlohmann::ordered_json past(bool lists_files = false) const;
  bool has_given_way() const {
    return !rejected_.empty() || (!notes_.undone.empty() && !puts_back_);
  }
  /// The labels of the files that the nodes must restore while no rank runs. Call `on_restored`
  /// once all nodes are done.
  const std::vector<std::string>& to_restore() const { return restore_; }
  void on_restored();
  std::vector<std::string> take_obsolete();

 private:
  bool undo_unfinished_saves(std::size_t count);
  bool reject(const Choice& choice);

  JobProgress& job_;
  Notes& notes_ = job_.history.notes;
  std::vector<std::string> restore_, obsolete_;  ///< labels
  std::vector<std::string> rejected_;            ///< paths
  std::string refusal_;
  int failed_starts_ = 0;
  std::size_t saves_to_undo_ = 0;  ///< the newest of Notes::unfinished
  bool puts_back_ = false;
};

}  // namespace teson::torchrun
