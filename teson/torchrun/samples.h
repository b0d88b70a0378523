#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <vector>

#include "teson/base/json.h"

namespace teson::torchrun {

/// Digests of some elements of every parameter that one call of an optimizer updates, on one rank.
/// python/teson/torchrun/steps.py calls these parameters a unit.
struct Sample {
  int rank = 0;
  int unit = 0;              ///< the unit's index in the rank's process
  std::uint64_t layout = 0;  ///< the optimizer's class, and the local shapes
  /// Three digests each: of the exact values, of their fp16 rounding and of their bf16 rounding. 0:
  /// all values are zero.
  std::vector<std::int64_t> weights{}, optimizer{};
  std::vector<std::int64_t> parameters{};  ///< a digest of the exact weights per parameter
  std::uint64_t signs = 0;  ///< the sign bits of some elements of the largest parameter
  bool is_saved = false;    ///< taken at a save, and not before the next update
  bool is_shared = false;   ///< another unit had updated these weights already

  static Sample read(JsonFields& fields);
};
using Samples = std::vector<Sample>;

nlohmann::ordered_json as_json(const Sample& sample, std::int64_t step);

/// How the state that a script has loaded compares with a recorded state.
struct Comparison {
  enum class Finding : std::uint8_t {
    same,
    rounded,
    partial_weights,   ///< some parameters are the same, and others are not
    similar_weights,   ///< all weights differ a little, as in a moving average or another step
    unloaded_weights,  ///< the weights are the initial ones, or unrelated
    other_optimizer,
    no_optimizer,
  };

  std::map<Finding, int> first_rank{};  ///< the lowest rank with each finding
  std::set<int> ranks{};                ///< the ranks that could be compared
  bool has_weights = false;             ///< some unit has loaded weights
  bool has_idle_units = false;          ///< some saved units have not been updated since the load
  double distance = 0;                  ///< 0 if the two states are identical

  bool has(Finding finding) const { return first_rank.contains(finding); }
};

/// Returns nullopt if no units correspond. A rank that has saved nothing is compared with a rank
/// that has saved, if their `initial` weights show them to be replicas.
std::optional<Comparison> compare_samples(const Samples& loaded, const Samples& known,
                                          const Samples& initial);

}  // namespace teson::torchrun
