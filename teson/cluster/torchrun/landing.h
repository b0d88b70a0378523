#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <string>

#include "teson/cluster/torchrun/history.h"

namespace teson::cluster::torchrun {

/// Where in a run's history a restarted script has landed.
struct Landing {
  enum class Kind : std::uint8_t {
    checked,
    unchecked,  ///< nothing speaks against it
    doubtful,   ///< it may lose work, so it trains on with the earlier files kept
    starts_over,
    wrong_state,
  };
  Kind kind = Kind::checked;
  std::int64_t step = 0;
  std::string text;
  std::deque<Fingerprint> repeated{};  ///< the first run of the next steps
  bool is_rounded = false;
  bool has_idle_units = false;  ///< as in Comparison
  bool is_unknown = false;      ///< the run never had this state, as with files of two saves

  bool is_wrong() const { return kind >= Kind::starts_over; }
};

/// Looks up the state with which the `ranks` began a step. `samples` are of the same state.
Landing locate(const History& history, const std::map<int, Fingerprint>& ranks,
               const Samples& samples = {});
/// torchft names the step itself. Its groups' states may differ, as with DiLoCo.
Landing locate_torchft(const History& history, std::int64_t step);
/// The error for a wrong landing, with its remedies.
std::string refusal_of(const Landing& landing);

}  // namespace teson::cluster::torchrun
