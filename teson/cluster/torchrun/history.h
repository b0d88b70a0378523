#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/json.h"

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

  static Fingerprint read(JsonFields& fields);
};

/// What the ranks wrote after one step.
struct Save {
  std::int64_t step = 0;
  int stage = 0;                  ///< which call of Trainer.train or Trainer.fit it belongs to
  int rank = 0;                   ///< the first that began; the others may never report this step
  State state{};                  ///< of that rank
  std::set<std::string> paths{};  ///< the first few
  bool is_complete = false;

  static Save read(JsonFields& fields);
};

nlohmann::ordered_json as_json(const Fingerprint& print);
nlohmann::ordered_json as_json(const Save& save, std::size_t index);

/// Where a restarted script has landed.
struct Landing {
  enum class Kind : std::uint8_t { checked, unchecked, starts_over, wrong_state };
  Kind kind = Kind::checked;
  std::int64_t step = 0;
  std::string text;
  std::deque<Fingerprint> repeated{};  ///< the first run of the next steps

  bool is_wrong() const { return kind >= Kind::starts_over; }
};

/// All steps and saves of a run in the order of time, repeated ones too. It touches no file.
struct History {
  /// A forgotten scheduler shows only in the second repeated step.
  static constexpr std::size_t steps_compared = 3;

  std::vector<Fingerprint> steps;
  std::vector<Save> saves;

  /// Adds a line of fingerprints.jsonl, unless it is damaged.
  void read(std::string_view line);
  const Save* newest_complete_save() const;
  /// `ranks`: the first step of an attempt.
  Landing locate(const std::map<int, Fingerprint>& ranks) const;
  /// torchft names the step itself. Its groups' states may differ, as with DiLoCo.
  Landing locate_torchft(std::int64_t step) const;
  /// How a repeated step differs from its first run: a sentence with the remedy for each subject.
  std::map<std::string, std::string> compare(const Fingerprint& first,
                                             const Fingerprint& again) const;
};

Fingerprint sum_of(const std::map<int, Fingerprint>& ranks);

}  // namespace teson::cluster::torchrun
