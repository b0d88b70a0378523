#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/job/config.h"
#include "teson/train/arrays.h"
#include "teson/train/engine.h"
#include "teson/train/group.h"
#include "teson/train/samples.h"
#include "teson/train/shards.h"
#include "teson/train/shared_arrays.h"
#include "teson/train/state_transfer.h"

namespace teson::train {

/// What the samples of a lane were.
struct LaneSamples {
  std::int64_t samples = 0;
  std::uint64_t hash = 0;  ///< data::sample_hash over all of them, in order
};

/// What one committed step did.
struct StepOutcome {
  double loss = 0;           ///< mean per target, in nats; NaN if all targets are masked
  double gradient_norm = 0;  ///< of the mean gradient, before clipping
  double learning_rate = 0;
  std::int64_t tokens = 0;
  bool skipped = false;  ///< non-finite: the step counts, the weights stay
};

/// Makes the engine of a run; `vocabulary`: tokens of its tokenizer, 0 if it has none.
using MakeEngine = std::function<Result<std::unique_ptr<Engine>>(const job::Config& config,
                                                                 std::size_t vocabulary)>;

/// One rank's part of a replica group: samples, an engine, and its shard of the optimizer's state.
/// The S ranks of a group compute S neighbouring lanes at once, a *wave*; the sum of these lanes is
/// a node of the lane tree, of which each rank keeps its shard.
///
/// A buffer is buffer_elements() floats of arrays(): the shard of a gradient (sums over tokens, not
/// means), then a tail: the sum of losses, a flag that stays set in a sum, and the number of
/// targets that the losses are of; then the counts of ParameterUse. Calls marked *together* are
/// made by all ranks of the group in the same order (see Group). One thread.
class Replica {
 public:
  /// Together. `invalid` if a group of optimizer.groups fits no parameter. Opens the samples
  /// (`prepared`: see Samples::open) and makes the engine for them. The group outlives it.
  static Result<std::unique_ptr<Replica>> create(const job::Config& config,
                                                 const std::filesystem::path& prepared,
                                                 const MakeEngine& make_engine, const Group& group);

  const job::Config& config() const { return config_; }
  const Engine& engine() const { return *engine_; }
  /// Weights, moments and buffers lie in these.
  Arrays& arrays() const { return *arrays_; }
  const Group& group() const { return group_; }
  /// Waves of a step: the leaves of the tree over which gradients are reduced between groups.
  int waves() const { return config_.batch.lanes / group_.size(); }
  std::size_t buffer_elements() const;
  /// See SharedArrays.
  std::size_t own_common_bytes() const { return shared_ ? shared_->own_common_bytes() : 0; }
  /// Steps, chain and this rank's shards as of now. They may be written from outside (a learner's):
  /// state_changed() afterwards, together.
  TrainingState& state() { return state_; }
  Result<void> state_changed();
  /// Together: sets all weights, those of this rank's shard here. `read` gives each parameter.
  Result<void> set_weights(
      const std::function<Result<void>(const FlatEntry& entry, std::span<float> into)>& read);

  /// A pass of the run's first microbatch.
  struct Trial {
    std::uint64_t digest = 0;  ///< of loss and gradient
    Duration duration{};
  };
  /// Together: runs it twice, so that the first real step is not slower than the others. Before a
  /// state is loaded the digest tells apart ranks that would not train alike. `invalid` if the
  /// passes differ or give no finite loss: then it is no model that can be trained here.
  Result<Trial> try_engine();

  /// Together: the lanes of a wave of the running step (state().step), one a rank, and their sum
  /// into `buffer`. A pure function of weights, seed, step and wave. Returns the samples of each
  /// lane. Calls `on_progress` after each microbatch.
  Result<std::vector<LaneSamples>> compute_wave(int wave, float* buffer,
                                                const std::function<void()>& on_progress);
  /// The planned samples of a lane of any step.
  LaneSamples planned_samples(std::int64_t step, int lane) const;
  const Samples& samples() const { return samples_; }

  /// Together: of the whole gradient whose shards the ranks pass; infinite or NaN where the
  /// gradient is. The bits depend on nothing but the gradient's.
  Result<double> sum_of_squares(const float* sum) const;
  /// Of every state_parts-th block of this rank's weights and moments, beginning with the step's
  /// number, so that as many steps in a row cover them; or of all. What it knows of the others'
  /// weights is looked at each time, since it is overwritten after the step. Equal on all groups.
  static constexpr std::int64_t state_parts = 8;
  std::uint64_t state_digest(bool whole) const;
  /// The loss in a buffer's tail: the sum over tokens, in nats.
  double loss_sum(const float* sum) const;
  /// The targets in a buffer's tail, those not masked: what loss and gradient are divided by.
  double targets(const float* sum) const;
  /// Makes the gradient that the buffer is a shard of one that is not finite (not if it is empty).
  void poison(float* buffer) const;
  /// The flag in a buffer's tail: set in the sum if it was set in any lane.
  void set_flag(float* buffer, bool value) const;
  bool any_flag(const float* sum) const;
  /// Together: clips, updates the weights and counts the step. `sum`: the final sum over lanes;
  /// `tokens`: how many it covers, masked ones too. Where the loss or the norm is not finite
  /// the step counts and the weights stay. The chain is the caller's.
  Result<StepOutcome> apply(const float* sum, double sum_of_squares, std::int64_t tokens);

  /// The state as a checkpoint: of the arrays this rank's shards. `copy`: empty; they are put into
  /// its memory. `is_last`: nothing changes any more, and moments may stay where they are.
  checkpoint::Meta checkpoint_meta() const;
  checkpoint::StateCopy checkpoint_state(checkpoint::StateCopy copy = {},
                                         bool is_last = false) const;
  /// Together: takes the state of a checkpoint of this run. `invalid` says what is another one's.
  Result<void> load(const checkpoint::Reader& checkpoint);
  /// Together: takes weights and moments of another run's, for train.init_optimizer. `invalid` if
  /// it is of another model or optimizer.
  Result<void> begin_with(const checkpoint::Reader& checkpoint);

  /// Together: of all weights. Tells apart two groups that began with others.
  Result<std::uint64_t> weights_hash(std::uint64_t seed) const;
  /// Together: SHA-256 over all parameters, ordered by name, as fp32 in memory order. Lower-case
  /// hexadecimal. `on_progress` is called after each.
  Result<std::string> weights_sha256(const std::function<void()>& on_progress) const;

 private:
  Result<float> pass_of(const data::Batch& batch, const SharedArrays::Take& take);
  Result<void> check_same_model(const checkpoint::Reader& checkpoint) const;
  Result<void> read_arrays(const checkpoint::Reader& checkpoint);
  struct BlockNumbers;
  void update(std::span<const FlatBlock> blocks, const BlockNumbers& numbers, double learning_rate,
              float scale, const float* sum, float* own_weights);
  void note_unused(const float* sum);
  Result<void> update_matrices(double learning_rate, float scale, const float* sum);
  Replica(const job::Config& config, Samples samples, std::unique_ptr<Engine> engine,
          const Group& group);
  std::span<float> weights() const {
    return {engine_->weights(), static_cast<std::size_t>(engine_->layout().elements)};
  }
  std::size_t shard_elements() const { return pieces_.back().place + pieces_.back().elements; }
  /// What this rank has of a parameter.
  Shards::Piece own_part(const FlatEntry& entry) const;
  /// Of blocks_, those of a piece.
  std::span<const FlatBlock> blocks_of(const Shards::Piece& piece) const;
  /// Where a piece of this rank's shard lies: its weights and both moments.
  std::array<float*, 3> places_of(const Shards::Piece& piece) const {
    return {weights().data() + piece.begin, adam_m_.get() + piece.place,
            adam_v_.get() + piece.place};
  }
  void write_tail(float* buffer, std::size_t place, float value) const;
  float read_tail(const float* buffer, std::size_t place) const;

  job::Config config_;
  Samples samples_;
  std::string tokenizer_;  ///< as a checkpoint keeps it; empty: there is none
  std::unique_ptr<Engine> engine_;
  std::unique_ptr<Arrays> arrays_;
  const Group& group_;
  Shards shards_;
  std::unique_ptr<SharedArrays> shared_;  ///< null in a group of one rank
  std::vector<Shards::Piece> pieces_;     ///< of the own shard
  std::vector<FlatBlock> blocks_;         ///< the same as blocks, counted as its arrays are
  /// What optimizer.groups says of each of them.
  struct BlockNumbers {
    job::Method method = job::Method::adamw;
    double rate_ratio = 1;  ///< to the learning rate of all
    double weight_decay = 0;
    bool decays = false;  ///< whatever its shape
    // Of the running step:
    bool has_gradient = true;
    std::int64_t missed_updates = 0;

    bool operator==(const BlockNumbers&) const = default;
  };
  Result<std::vector<BlockNumbers>> read_groups(const job::OptimizerSection& optimizer) const;
  std::vector<BlockNumbers> numbers_;
  std::vector<std::size_t> entry_of_block_;
  Array adam_m_, adam_v_;  ///< shard_elements() each
  TrainingState state_;
};

}  // namespace teson::train
