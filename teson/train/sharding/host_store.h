#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "teson/train/sharding/parameter_store.h"

namespace teson::train {

/// Weights in the engine's own host memory. By itself it serves a replica of one rank; SharedArrays
/// extends it to several.
class HostStore : public ParameterStore {
 public:
  explicit HostStore(const StoreParts& parts) : parts_(parts) {}

  float* master(const Shards::Piece& piece) const final {
    return parts_.engine.weights() + piece.begin;
  }
  const float* replicated() const override { return parts_.engine.weights(); }
  Result<void> initialize() final;
  Result<void> weights_changed() override;
  Result<void> visit(const FlatEntry& entry, const Visit& show) override;
  Result<float> add_gradient(const Microbatch& microbatch, float* shard) override;
  Result<void> forward(const data::Batch& batch) final { return parts_.engine.forward(batch); }
  Result<float> trial(const data::Batch& batch, std::span<std::uint64_t> digests) override;

 protected:
  const StoreParts& parts() const { return parts_; }
  std::size_t elements() const { return static_cast<std::size_t>(parts_.engine.layout().elements); }
  /// Adds the part of a gradient that starts at element `begin` to the digests of trial().
  void add_digests(std::size_t begin, std::span<const float> part,
                   std::span<std::uint64_t> digests) const;

 private:
  StoreParts parts_;
};

}  // namespace teson::train
