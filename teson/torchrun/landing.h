#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <string>

#include "teson/torchrun/history.h"

namespace teson::torchrun {

/// The resume point of a restarted script: the step of the run's history whose state the script has
/// loaded, and how well the state matches.
struct Landing {
  enum class Kind : std::uint8_t {
    checked,
    unchecked,  ///< the state could not be fully checked, but nothing contradicts the step
    doubtful,   ///< work may be lost, so training goes on with the earlier files kept
    starts_over,
    wrong_state,
  };
  Kind kind = Kind::checked;
  std::int64_t step = 0;
  std::string text;
  std::deque<Fingerprint> repeated{};  ///< the original fingerprints of the steps to be repeated
  bool is_rounded = false;
  bool has_idle_units = false;  ///< as in Comparison
  bool is_unknown = false;      ///< the run never had this state, as with files of two saves
  /// Though only `doubtful`, the state is known to differ from the run's, so the job must stop.
  bool is_unsound = false;

  bool is_wrong() const { return kind >= Kind::starts_over; }
};

/// Finds the resume point from the state with which the `ranks` began a step. `samples` are of that
/// state too.
Landing locate(const History& history, const std::map<int, Fingerprint>& ranks,
               const Samples& samples = {});
/// The resume point of a torchft group that has no peer to heal it. `counted` is the step by the
/// Manager's count, or 0 if the Manager has begun anew, as torchtitan's does at each start. Only
/// `samples` are compared, since the groups' states may differ between saves, as with DiLoCo.
Landing locate_torchft(const History& history, std::int64_t counted, const Samples& samples);
/// The error for a wrong landing, with its remedies.
std::string refusal_of(const Landing& landing);

}  // namespace teson::torchrun
