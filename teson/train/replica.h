#pragma once

#include <cstddef>
#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/train/engine.h"
#include "teson/train/optim/optimizer.h"
#include "teson/train/participant.h"
#include "teson/train/state/sharded_state.h"
#include "teson/train/step/lane_runner.h"

namespace teson::train {

/// Makes the engine of a run; `vocabulary`: tokens of its tokenizer, 0 if it has none.
using MakeEngine = std::function<Result<std::unique_ptr<Engine>>(const job::Config& config,
                                                                 std::size_t vocabulary)>;

/// Builds and owns one rank's part of a replica: data, engine, sharded state and optimizer.
class Replica final : public Participant {
 public:
  /// A collective of the mesh, whose groups outlive this. `prepared`: see Samples::open.
  static Result<std::unique_ptr<Replica>> create(const job::Config& config,
                                                 const std::filesystem::path& prepared,
                                                 const MakeEngine& make_engine,
                                                 const ReplicaMesh& mesh);

  const job::Config& config() const override { return config_; }
  const Samples& samples() const { return samples_; }
  /// The tokenizer as a checkpoint keeps it; empty if there is none.
  const std::string& tokenizer() const { return tokenizer_; }
  const Engine& engine() const { return *engine_; }
  Arrays& arrays() const override { return *arrays_; }
  const ReplicaMesh& mesh() const { return shard_->mesh(); }
  const Group& group() const override { return mesh().all(); }
  ParameterStore& store() const { return *store_; }
  ShardedState& shard() const { return *shard_; }
  TrainingState& state() const override { return shard_->training(); }
  Optimizer& optimizer() const { return *optimizer_; }
  LaneRunner lanes() const { return {config_.batch, samples_, *shard_}; }
  /// Waves of a step: the leaves of the tree over which gradients are reduced between groups.
  int waves() const { return config_.batch.lanes / mesh().shards(); }

  std::size_t own_common_bytes() const override { return store_->own_common_bytes(); }
  Result<std::uint64_t> digest(bool whole) const override { return shard_->digest(whole); }
  Result<std::uint64_t> recompute(int wave, float* gradient, bool distort,
                                  const std::function<void()>& on_progress) const override;
  checkpoint::Meta describe_state() const override;
  Result<checkpoint::StateCopy> copy_state(checkpoint::StateCopy copy,
                                           StateLoan* loan) const override;

 private:
  Replica(const job::Config& config, Samples samples, std::unique_ptr<Engine> engine,
          const Group& group, const std::vector<UpdateRule>& rules);

  job::Config config_;
  Samples samples_;
  std::string tokenizer_;
  std::unique_ptr<Engine> engine_;
  std::unique_ptr<Arrays> arrays_;
  Shards shards_;
  std::optional<Shards> frozen_shards_;
  std::unique_ptr<ParameterStore> store_;
  std::unique_ptr<ShardedState> shard_;
  std::unique_ptr<Optimizer> optimizer_;
};

}  // namespace teson::train
