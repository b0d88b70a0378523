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
#include "teson/cluster/torchrun/samples.h"

namespace teson::cluster::torchrun {

/// Digests of samples. A rank mixes its number into them, so those of a job are the sums over its
/// ranks. 0: there was nothing to sample.
struct State {
  std::uint64_t weights = 0;
  std::uint64_t optimizer = 0;
  bool operator==(const State&) const = default;
};

/// One optimizer step, of a rank or of all. A script may change its weights between two steps, so
/// both ends count.
struct Fingerprint {
  std::int64_t step = 0;
  State before{}, after{};
  std::uint64_t layout = 0;  ///< the world size, and the shapes of the local parameters
  std::uint64_t inputs = 0, rates = 0, random = 0;
  double loss = 0;
  int passes = 0;  ///< backward passes since the last update; 0: not known
  bool has_diverged = false;

  static Fingerprint read(JsonFields& fields);
};

/// What the ranks wrote after one step.
struct Save {
  /// What the script had exported, as with state_dict().
  enum class Content : std::uint8_t { unknown, weights, state };

  std::int64_t step = 0;
  int stage = 0;                  ///< which call of Trainer.train or Trainer.fit it belongs to
  int rank = 0;                   ///< the first that began; the others may never report this step
  State state{};                  ///< of that rank
  std::set<std::string> paths{};  ///< the first few
  bool is_complete = false;
  bool is_written = false;  ///< no known writer is at work, but more files may follow
  Content content = Content::state;
  std::string name{};             ///< a path that holds weights
  bool is_in_background = false;  ///< another thread, process or native library wrote it

  static Save read(JsonFields& fields);
};

/// See snapshots.h.
struct Snapshot {
  std::string path{};  ///< empty: there is none
  std::int64_t step = 0;
  int stage = 0;
  int processes = 0;  ///< that the nodes had launched
};

/// What a later session must know besides.
struct Notes {
  std::int64_t began_ns = 0;      ///< the run's start on the wall clock; older files are foreign
  bool has_unseen_steps = false;  ///< or may have
  // Labels of kept files:
  std::string unchecked{};                ///< of an attempt without a verdict
  std::vector<std::string> unfinished{};  ///< of saves that are not complete, oldest first

  Snapshot snapshot{};
  /// Of the latest ones, complete or not. Any may be left if a node or the controller has died.
  std::vector<std::string> snapshot_paths{};

  /// The script has succeeded, and has made no step since. Unset in the records of release 0.4.
  std::optional<bool> is_completed{};
  std::int64_t first_completed_step = 0;  ///< only a chain of batch jobs gets beyond it
  bool has_resumed = false;               ///< some restart was right
  int hang_limit_seconds = 0;             ///< as HangLimit has learned it
  std::string earlier_run{};  ///< the label of kept files of the run that this one has replaced
};

nlohmann::ordered_json as_json(const Fingerprint& print);
nlohmann::ordered_json as_json(const Save& save, std::size_t index);
nlohmann::ordered_json as_json(const Notes& notes);

/// All steps and saves of a run in the order of time, repeated ones too. It touches no file.
struct History {
  /// A forgotten scheduler shows only in the second repeated step.
  static constexpr std::size_t steps_compared = 3;

  std::vector<Fingerprint> steps;
  std::vector<Save> saves;
  std::map<std::int64_t, Samples> samples{};  ///< of step 0, and of the latest steps that have any
  Notes notes{};
  std::map<std::string, std::string> inputs{};  ///< digests, by name; see Repetition

  /// Adds a line of fingerprints.jsonl, unless it is damaged.
  void read(std::string_view line);
  void add(std::int64_t step, Sample sample);
  const Samples& samples_at(std::int64_t step) const;
  const Save* newest_complete_save(Save::Content least = Save::Content::weights) const;
  /// Whether the script has written a checkpoint, or has at least taken its state after a step.
  bool may_have_saved() const { return !saves.empty() || samples.size() > 1; }
  /// Whether the weights were written after this step, and no save has an optimizer state.
  bool has_only_export_of(std::int64_t step) const;
  /// Whether the script turned to a new optimizer in one of the steps in (`after`, `last`].
  bool begins_stage(std::int64_t after, std::int64_t last) const;
  /// How a repeated step differs from its first run: a sentence with the remedy for each subject.
  std::map<std::string, std::string> compare(const Fingerprint& first,
                                             const Fingerprint& again) const;
};

Fingerprint sum_of(const std::map<int, Fingerprint>& ranks);

}  // namespace teson::cluster::torchrun
