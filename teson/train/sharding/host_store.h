#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

#include "teson/train/sharding/parameter_store.h"

namespace teson::train {

/// Model::publish on several threads.
void publish(const Model& model, std::int64_t begin, std::int64_t end, const ParallelFor& threads);

/// Weights in the model's own host memory. By itself it serves a replica of one rank; SharedArrays
/// extends it to several.
class HostStore : public ParameterStore {
 public:
  struct Parts : StoreParts {
    ParallelFor parallel_for;
  };
  explicit HostStore(Parts parts) : parts_(std::move(parts)) {}

  float* master(const Shards::Piece& piece) const final {
    return model().master().data() + piece.begin;
  }
  const float* replicated() const override { return model().master().data(); }
  Result<void> initialize() final;
  Result<void> weights_changed() override;
  Result<void> visit(const FlatEntry& entry, const Visit& show) override;
  Result<PassResult> add_gradient(const Microbatch& microbatch, float* shard) override;
  Result<void> forward(const data::Batch& batch) final {
    return run({.batch = batch, .kind = PassKind::stage_forward}).map([](const PassResult&) {});
  }
  Result<float> trial(const data::Batch& batch, std::span<std::uint64_t> digests) override;

 protected:
  const Parts& parts() const { return parts_; }
  Model& model() const { return parts_.engine.model(); }
  std::size_t elements() const { return model().master().size(); }
  /// Completes the call, and runs the pass.
  virtual Result<PassResult> run(PassCall call);
  /// Adds the part of a gradient that starts at element `begin` to the digests of trial().
  void add_digests(std::size_t begin, std::span<const float> part,
                   std::span<std::uint64_t> digests) const;

 private:
  Parts parts_;
};

}  // namespace teson::train
