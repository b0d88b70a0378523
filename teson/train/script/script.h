#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/checkpoint/source.h"
#include "teson/train/gradient_listener.h"

namespace teson::train {

class LaneMemory;

/// What workers must agree on: lines of a name, a tab and a value, in the same order everywhere.
/// Those of a round begin with "call", a place in the script. That is only for messages, since an
/// edit of the script moves its lines under a replacement.
using Claims = std::string;
/// What the items of a round have returned, in their order. Only the script can read them.
using Values = std::vector<std::string>;
/// The value of an audited item whose input the worker could not load again with the same bits.
inline constexpr std::string_view unrepeatable_value = "unrepeatable";
/// Called now and then during a long transfer, so that the worker does not count as hung.
using OnProgress = std::function<void()>;

/// Every worker runs the whole script, and only the items of its rounds are divided.
struct Round {
  enum class Kind : std::uint8_t {
    map,   ///< any worker computes an item
    once,  ///< the leader does
    step,  ///< the items' gradients are summed, and the quorum commits the sum
    stop,  ///< no items: the job stops at a boundary
    end,   ///< no items: the script has ended
    /// Like `once`, for a script that waits for work and may not come to a step. A second value is
    /// not empty if the job needs a boundary, and the script then takes an empty step.
    poll,
    empty_step,  ///< the quorum commits a step without a gradient; its item is not computed
    /// As `map`, but each item goes to the worker that will compute it in the next step.
    load,
  };
  Kind kind = Kind::map;
  Claims claims;
  std::vector<std::uint64_t> items{};  ///< a digest of each
  // Of a step.
  std::size_t elements = 0;  ///< of this rank's gradient; a positive multiple of flat_alignment
  std::int64_t steps_planned = 0;  ///< for the whole run; 0: not known
  bool is_last = false;            ///< as far as the script knows

  bool is_committed() const { return kind == Kind::step || kind == Kind::empty_step; }
};

/// One computation of an item of the running round. The ranks of a replica compute theirs together.
struct Item {
  std::size_t index = 0;
  /// How many ranks have an item: the first ones. The others only serve their shard. With a split
  /// model, neighbouring ranks have the same item, and the first one's value counts.
  int ranks = 1;
  /// In a step: this rank's shard of the sum over those ranks. Null with a LaneMemory.
  float* gradient = nullptr;
  bool is_first = false;  ///< in its lane: it writes all of `gradient`, and later ones add to it
  GradientListener* listener = nullptr;  ///< set if the all-reduce may overlap it
  bool is_audit = false;
};

/// What a step's line in metrics.jsonl says. Metrics that the script does not have are NaN.
struct StepMetrics {
  double loss = 0, learning_rate = 0, gradient_norm = 0;
  std::int64_t tokens = 0;
  std::uint64_t gradient_digest = 0;
  const double* routing = nullptr;  ///< as Totals::routing; valid until the next call of the script
  const std::size_t* experts = nullptr;  ///< their number in each layer
  std::size_t layers = 0;
  bool is_empty = false;  ///< the script has dropped the gradient, since an item has failed
};

/// What Script::save has written, by rank of the replica. A learner gets only its own part.
using SavedState = std::vector<checkpoint::Source>;

/// The script's half of a job. All calls come from within those of Rounds, on their thread, and are
/// collectives of the replica. An error ends the rank, and so is neither `aborted` nor
/// `disconnected`.
class Script {
 public:
  virtual ~Script() = default;

  /// Returns the item's value. It changes no state, and may be asked for the same item again.
  virtual Result<std::string> compute(const Item& item) = 0;
  /// A script on a device must have one, and any other must not.
  virtual LaneMemory* lane_memory() { return nullptr; }
  /// Takes a committed gradient, which is valid only during the call. One from a LaneMemory is the
  /// script's from then on, which keeps it intact until its next item or the end of the round.
  virtual Result<StepMetrics> take_gradient(const float* sum, const Values& values) = 0;
  /// A digest of each object's tensors: all of them, or a part as for Participant::digest.
  virtual Result<Claims> digests(bool whole) = 0;
  /// At a boundary: a digest of all that each object holds.
  virtual Result<Claims> fingerprint() { return digests(/*whole=*/true); }
  /// At a boundary: writes its state and its position into what one call of `allocate` returns.
  using Allocate = std::function<std::byte*(std::size_t bytes)>;
  virtual Result<void> save(const Allocate& allocate) = 0;
  /// The same bytes in pieces of host memory, which stay as they are until the boundary is passed.
  /// None if the script cannot lend them.
  using Pieces = std::vector<std::span<const std::byte>>;
  virtual Result<Pieces> lend() { return {}; }
  virtual Result<std::string> weights_sha256() = 0;
};

}  // namespace teson::train
