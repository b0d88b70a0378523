#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <vector>

#include "teson/base/json.h"

namespace teson::cluster::torchrun {

/// Digests of some elements of every parameter that one call of an optimizer updates, on one rank.
/// python/teson/torchrun/steps.py calls these parameters a unit.
struct Sample {
  int rank = 0;
  int unit = 0;              ///< its number in the rank's process
  std::uint64_t layout = 0;  ///< the optimizer's class, and the local shapes
  /// Each exact, rounded to fp16 and rounded to bf16. 0: there is nothing but zeros.
  std::vector<std::int64_t> weights{}, optimizer{};
  std::vector<std::int64_t> parameters{};  ///< the exact weights again, one by one
  std::uint64_t signs = 0;                 ///< of elements of the largest parameter
  bool is_saved = false;                   ///< taken at a save, and not before the next update
  bool is_shared = false;                  ///< another unit had updated these weights already

  static Sample read(JsonFields& fields);
};
using Samples = std::vector<Sample>;

nlohmann::ordered_json as_json(const Sample& sample, std::int64_t step);

/// How the state that a script has loaded relates to one that it had.
struct Comparison {
  enum class Finding : std::uint8_t {
    same,
    rounded,
    partial_weights,   ///< some parameters are the same, and others are not
    similar_weights,   ///< all differ a little, like a moving average or those of another step
    unloaded_weights,  ///< the initial ones, or unrelated ones
    other_optimizer,
    no_optimizer,
  };

  std::map<Finding, int> first_rank{};  ///< that has each finding
  std::set<int> ranks{};                ///< that could be compared
  bool has_weights = false;             ///< some unit has loaded any
  bool has_idle_units = false;          ///< they were saved, and have not been updated since
  double distance = 0;                  ///< 0 if all is the same

  bool has(Finding finding) const { return first_rank.contains(finding); }
};

/// Nothing: no units correspond. A rank that has saved nothing is compared with one that has, if
/// their `initial` weights show them to be replicas.
std::optional<Comparison> compare_samples(const Samples& loaded, const Samples& known,
                                          const Samples& initial);

}  // namespace teson::cluster::torchrun
