#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/net/channel.h"
#include "teson/train/optim/optimizer.h"
#include "teson/train/state/shards.h"
#include "teson/train/state/training_state.h"

/// What a Follower and its Donors say to each other, on one channel for each donor
/// (docs/formats/frame.md).
namespace teson::train {

/// A part of one parameter, and the unit of catching up. The optimizer is local to a slice, so
/// slices can be copied at different steps and brought up to date separately.
struct Slice {
  std::size_t entry = 0;  ///< of the layout
  Shards::Piece piece;

  std::size_t gradient_bytes() const { return piece.elements * sizeof(float); }
};

/// A slice's state is its weights and both moments.
inline constexpr std::size_t state_arrays = 3;

/// Cuts a rank's shard into slices of at most 1 MiB of gradient. Muon's matrices stay whole.
std::vector<Slice> slices_of(const ShardedState& shard, const std::vector<UpdateRule>& rules);

/// The kind of a message. Its epoch field holds the index of a slice.
enum class CatchUpMessage : std::uint16_t {
  fetch,     ///< from the follower; answered in order
  step,      ///< a StepNote, which holds for the answers that follow it
  state,     ///< answers a fetch, in fp32
  gradient,  ///< the same, if this donor sent the slice one step earlier; empty for a skipped step
  heartbeat,
  /// From the follower, which will ask to enter when the running step ends. The donor waits a
  /// moment for that.
  level,
  entering,  ///< from the follower: the members have been fenced for it, which ends that wait
};

/// A donor's counters after a step, and how that step changed its arrays.
struct StepNote {
  StateCounters counters;
  std::vector<std::int64_t> missed_updates;
  std::optional<UpdateScalars> update;  ///< none: the step was skipped, or not applied here
  bool is_last = false;                 ///< the job ends after it
};

/// A donor that is silent for ten of these is dropped.
inline constexpr Duration donor_heartbeat = std::chrono::seconds(1);

net::ChannelOptions catch_up_channel(const std::string& job, const std::string& secret);

}  // namespace teson::train
