#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>

#include "teson/base/ceil_div.h"
#include "teson/base/clock.h"
#include "teson/train/participant.h"
#include "teson/train/recovery/membership.h"
#include "teson/train/script/item_values.h"
#include "teson/train/state/gradient_buffer.h"

namespace teson::train {

/// A replica whose model and optimizer are a script's. It keeps the counters, and makes every call
/// into the script, so that the lighthouse knows when the script's code runs.
class ScriptReplica final : public Participant {
 public:
  /// The references outlive it.
  ScriptReplica(const job::Config& config, const Group& group, Arrays& arrays, Script& script,
                const net::Cipher& cipher = {})
      : config_(config), group_(group), arrays_(arrays), script_(script), cipher_(cipher) {}

  /// Takes the counters from a checkpoint, and returns what Script::save has written to it.
  Result<SavedState> load(checkpoint::Reader checkpoint);
  /// Precedes all calls below. The membership outlives this.
  void join(Membership& membership) { membership_ = &membership; }

  /// Between the rounds, and within calls of the script, any activity counts as progress. In a
  /// microbatch it does so only for a limited time, since a process spins while its GPU hangs.
  void set_in_script(bool is_in_script) const;
  /// Threads: any.
  void note_activity() const;

  /// The round outlives all calls that depend on it.
  void begin_round(const Round& round);
  const Round& round() const { return *round_; }
  /// A step has a lane for each item, up to batch.lanes. Beyond that, neighbours share one.
  int lanes() const;
  std::size_t first_item(int lane) const;
  /// So many neighbouring ranks compute one lane, or one item of a `map`, together.
  int ranks_per_lane() const { return config_.cluster.workers_per_lane(); }
  /// A replica computes the lanes of a wave together. This rank has the one at `place_in_wave`.
  int lanes_per_wave() const { return group_.size() / ranks_per_lane(); }
  int place_in_wave() const { return group_.rank() / ranks_per_lane(); }
  int waves() const { return ceil_div(lanes(), lanes_per_wave()); }
  GradientBuffer buffer() const { return {arrays_, round_->elements, 0}; }
  LaneMemory* lane_memory() const { return script_.lane_memory(); }

  Result<std::string> compute(const Item& item) const;
  /// Computes the items of this rank's lane. `first` has what they share; only the last gets its
  /// listener.
  Result<ItemValues> compute_wave(int wave, Item first) const;
  Result<StepMetrics> take_gradient(const float* sum, const Values& values) const;
  /// Script::digests, computed once in a round.
  Result<Claims> digests(bool whole) const;
  Result<Claims> fingerprint() const;
  Result<void> save(const Script::Allocate& allocate) const;
  Result<std::string> weights_sha256() const;

  /// Hides what the workers exchange besides gradients: the script's values, state and code.
  const net::Cipher& cipher() const { return cipher_; }

  const job::Config& config() const override { return config_; }
  const Group& group() const override { return group_; }
  Arrays& arrays() const override { return arrays_; }
  TrainingState& state() const override { return state_; }
  Result<std::uint64_t> digest(bool whole) const override;
  Result<std::uint64_t> recompute(int wave, float* gradient, bool distort,
                                  const OnProgress& on_progress) const override;
  checkpoint::Meta describe_state() const override;
  Result<checkpoint::StateCopy> copy_state(checkpoint::StateCopy copy, StateLoan*) const override;

 private:
  template <typename Call>
  auto in_script(const Call& call) const;

  const job::Config& config_;
  const Group& group_;
  Arrays& arrays_;
  Script& script_;
  const net::Cipher cipher_;
  Membership* membership_ = nullptr;
  mutable TrainingState state_;  ///< without arrays
  const Round* round_ = nullptr;
  mutable std::optional<Claims> part_digests_, whole_digests_;
  mutable std::atomic<Instant> active_until_{};
};

}  // namespace teson::train
