#pragma once

#include <cstdint>
#include <vector>

#include "teson/engine/flat_parameters.h"
#include "teson/train/engine.h"

namespace teson::engine {

/// The buckets in which an evaluator reads all weights, trained and frozen.
std::vector<std::int64_t> streamed_buckets(const train::FlatLayout& trained,
                                           const train::FlatLayout& frozen);

/// Gives forward passes on the CPU each bucket of weights only while they read it, so that one
/// process can evaluate a model that it cannot hold. The parameters outlive it.
class StreamedWeights final : public train::PassBuckets {
 public:
  StreamedWeights(FlatParameters& parameters, train::ReadFloats read);

  const std::vector<std::int64_t>& cuts() const { return cuts_; }
  Result<void> gather(std::span<const std::size_t> buckets,
                      const std::optional<train::Lookup>&) override;
  void drop(std::size_t bucket) override;
  Result<void> scatter(std::size_t) override { return {}; }

 private:
  std::span<float> master(std::size_t bucket) const {
    return {parameters_.weights() + cuts_[bucket], parameters_.weights() + cuts_[bucket + 1]};
  }

  bool is_frozen(std::size_t bucket) const { return cuts_[bucket] >= parameters_.elements(); }

  FlatParameters& parameters_;
  train::ReadFloats read_;
  std::vector<std::int64_t> cuts_;
};

}  // namespace teson::engine
