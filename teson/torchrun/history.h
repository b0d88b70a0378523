#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/json.h"
#include "teson/torchrun/samples.h"

namespace teson::torchrun {

/// Digests of sampled elements of the weights and of the optimizer state. Each rank mixes its
/// number into its digests, and a job's digests are the sums over its ranks. 0: there was nothing
/// to sample.
struct State {
  std::uint64_t weights = 0;
  std::uint64_t optimizer = 0;
  bool operator==(const State&) const = default;
};

/// Identifies one optimizer step, of one rank or of all ranks. A script may change its weights
/// between two steps, so the state is recorded both before and after the step.
struct Fingerprint {
  std::int64_t step = 0;
  State before{}, after{};
  std::uint64_t layout = 0;  ///< the world size, and the shapes of the local parameters
  std::uint64_t inputs = 0, rates = 0, random = 0;
  double loss = 0;
  int passes = 0;  ///< backward passes since the last update; 0: not known
  bool has_diverged = false;
  bool has_idle_rank = false;  ///< a rank had no data left, and has sat out this step in a `Join`

  static Fingerprint read(JsonFields& fields);
};

/// The files that the ranks wrote after one step: a checkpoint, or exported weights.
struct Save {
  /// What the script had exported, as with state_dict().
  enum class Content : std::uint8_t { unknown, weights, state };

  std::int64_t step = 0;
  int stage = 0;  ///< the call of Trainer.train or Trainer.fit that saved
  int rank = 0;   ///< the first rank to write; other ranks may never report this step
  State state{};  ///< the state of `rank`
  std::set<std::string> paths{};  ///< the first few paths written
  bool is_complete = false;
  bool is_written = false;  ///< no known writer is at work, but more files may follow
  Content content = Content::state;
  std::string name{};             ///< a path that holds weights
  bool is_in_background = false;  ///< written by another thread, process or native library

  static Save read(JsonFields& fields);
};

/// The record of a snapshot; see snapshots.h.
struct Snapshot {
  std::string path{};  ///< empty if there is no snapshot
  std::int64_t step = 0;
  int stage = 0;
  int processes = 0;  ///< the number of processes that the nodes had launched
};

/// What a later session must know about the run, besides its steps and saves.
struct Notes {
  std::int64_t began_ns = 0;      ///< the run's start on the wall clock; older files are foreign
  bool has_unseen_steps = false;  ///< the script may have made steps that the hooks did not see
  // Labels of kept files:
  std::string unchecked{};                ///< the label of an attempt without a verdict
  std::vector<std::string> unfinished{};  ///< the labels of incomplete saves, oldest first

  Snapshot snapshot{};
  /// The paths of the latest snapshots, complete or not. Any of these folders may be left over if a
  /// node or the controller has died.
  std::vector<std::string> snapshot_paths{};

  /// The script has succeeded, and has made no step since. Unset in the records of release 0.4.
  std::optional<bool> is_completed{};
  /// The step at which the script first succeeded. Only a chain of batch jobs gets further.
  std::int64_t first_completed_step = 0;
  bool has_resumed = false;    ///< some restart has resumed correctly
  int hang_limit_seconds = 0;  ///< the `step_limit` that HangLimit has learned
  std::string earlier_run{};   ///< the label of kept files of the run that this one has replaced
  /// How the groups' weights differed when the script last ended. Empty if they were equal.
  std::string group_difference{};
  /// The labels of the saves that Fallback has undone, oldest first, until that has proved right.
  std::vector<std::string> undone{};
  /// The step whose checkpoint the script has begun to write, until the script has also run the
  /// code that follows the save. A resume from that checkpoint would skip that code. Otherwise 0.
  std::int64_t unfinished_step = 0;
  std::int64_t seed = 0;  ///< from which the ranks' random generators begin in each attempt
  std::string training_failure{};  ///< the cause that has ended the last attempt that trained
};

nlohmann::ordered_json as_json(const Fingerprint& print);
nlohmann::ordered_json as_json(const Save& save, std::size_t index);
nlohmann::ordered_json as_json(const Notes& notes);

/// All steps and saves of a run in chronological order, including repeated ones. Does no I/O.
struct History {
  /// How many repeated steps are compared after a resume. A learning rate scheduler that was not
  /// restored shows only in the second repeated step.
  static constexpr std::size_t steps_compared = 3;

  std::vector<Fingerprint> steps;
  std::vector<Save> saves;
  /// By step: the samples of step 0, and of the latest steps that have any.
  std::map<std::int64_t, Samples> samples{};
  Notes notes{};
  std::map<std::string, std::string> inputs{};  ///< digests, by name; see Repetition

  /// Adds a line of fingerprints.jsonl, unless it is damaged.
  void read(std::string_view line);
  void add(std::int64_t step, Sample sample);
  const Samples& samples_at(std::int64_t step) const;
  const Save* newest_complete_save(Save::Content least = Save::Content::weights) const;
  /// Whether the script has written a checkpoint, or has at least taken its state after a step.
  bool may_have_saved() const { return !saves.empty() || samples.size() > 1; }
  /// The highest step whose checkpoint or snapshot may be whole, or 0.
  std::int64_t highest_saved_step() const;
  /// Whether the weights were written after this step, and no save has an optimizer state.
  bool has_only_export_of(std::int64_t step) const;
  /// Whether the script turned to a new optimizer in one of the steps in (`after`, `last`].
  bool begins_stage(std::int64_t after, std::int64_t last) const;
  bool has_uneven_ranks() const;
  /// Returns the last run of a step, or null.
  const Fingerprint* find_step(std::int64_t step) const;
  /// Returns another step that has had the inputs of `print`.
  std::optional<std::int64_t> step_with_data_of(const Fingerprint& print) const;
  std::string describe_other_data(const Fingerprint& print) const;  ///< with the remedy
  /// Whether `print` has other data than the last run of its step. A step that has never run has
  /// other data if it repeats an earlier step's, and no earlier epoch has begun so.
  bool has_other_data(const Fingerprint& print, bool is_first_of_attempt) const;

  static constexpr auto other_random_numbers =
      "other random numbers than before, as for dropout. Restore each rank's RNG state";

  struct Difference {
    std::string text;         ///< with the remedy
    bool is_unsound = false;  ///< it changes what the model learns, and not just its random draws
  };
  /// How a repeated step differs from its first run, by subject.
  std::map<std::string, Difference> compare(const Fingerprint& first,
                                            const Fingerprint& again) const;
};

Fingerprint sum_of(const std::map<int, Fingerprint>& ranks);

}  // namespace teson::torchrun
