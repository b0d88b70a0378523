#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "teson/base/error.h"
#include "teson/quorum/record.h"
#include "teson/train/parallel/column.h"
#include "teson/train/recovery/membership.h"
#include "teson/train/replica.h"
#include "teson/train/step/lane_gradients.h"

namespace teson::train {

/// All-reduces a step's gradient across replicas. The sum outlives an epoch, since the next one may
/// commit it or finish it. The replica and the membership outlive this.
class GradientReducer {
 public:
  /// Tiles are 1 MiB of fp32.
  static constexpr std::size_t tile_elements = std::size_t{256} * 1024;

  GradientReducer(const Replica& replica, Membership& membership);

  /// Whether every tile of the running step's sum is final at some member, so that nothing is left
  /// to compute. Never on a device, where no part of an interrupted all-reduce can be trusted.
  bool is_final(const quorum::EpochRecord& epoch) const;
  /// A collective of the column. `gradients` hold this replica's waves, and stay as they are.
  Result<void> reduce(const Column& column, const quorum::EpochRecord& epoch,
                      const LaneGradients& gradients);

  /// A GradientBuffer. With one replica it lies in `gradients`.
  const float* sum() const { return sum_; }
  std::uint64_t digest() const { return digest_; }
  /// Releases the memory until the next reduce().
  void free() { buffer_.reset(); }

 private:
  using Held = std::vector<std::vector<TreeNode>>;
  Result<void> on_host(const Column& column, const quorum::EpochRecord& epoch, Held held,
                       const std::vector<float*>& own);
  Result<void> on_device(const Column& column, Held held, const std::vector<float*>& own);
  std::int64_t step() const { return replica_.state().step + 1; }

  const Replica& replica_;
  Membership& membership_;
  std::size_t elements_;
  float* sum_ = nullptr;
  Array buffer_, scratch_;  ///< empty until there are several replicas
  std::vector<std::uint64_t> tile_digests_;
  std::uint64_t digest_ = 0;
};

}  // namespace teson::train
