#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"

namespace teson::reliability {

/// What is done about a host that has failed. All times in hours.
struct Strategy {
  std::string name;
  double detect = 0;   ///< until it is known; nobody trains meanwhile
  double replace = 0;  ///< until another machine is there, if one stands by
  double resume = 0;   ///< until that one trains
  /// Hosts that hold one copy of the model, and stop together; the others train on. Unset: all.
  std::optional<int> group;
  /// Work between two checkpoints. If no copy is left, what came after the newest is done again.
  double checkpoint = 1;
  std::optional<int> spares;  ///< machines that stand by; unset: there is always one more
  double repair = 24;         ///< until a broken machine stands by again, on average
  /// Percent of the failures whose signs are seen in time to move the work away before.
  std::optional<int> foreseen;
  /// Waves of a step for each group; a step takes ⌈all waves / groups that train⌉ of them. Unset:
  /// the speed is proportional to the hosts that train.
  std::optional<double> waves{};
  double transfer = 0;  ///< of the state from other groups, over an idle link; after `resume`
  /// Percent of that link that one gradient per step takes. The transfer gets the rest, beside
  /// training; at 100 it cannot catch up, and all pause for it.
  std::optional<int> load{};
  double stall = 0;  ///< nobody trains for so long at each checkpoint
  double write = 0;  ///< and so much more work is done until it is complete
};

/// By hand, as HyperPod does it, and replica groups as Tesón has them, for a job on so many hosts.
/// Where the times are from: docs/guides/sizing.md.
std::vector<Strategy> usual_strategies(int hosts);

/// "groups" or "groups:spares=4,replace=30s": one of the usual ones, with other values. The text is
/// its name. `invalid`, and what was expected.
Result<Strategy> parse_strategy(std::string_view text, int hosts);

}  // namespace teson::reliability
