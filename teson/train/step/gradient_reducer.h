#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/quorum/record.h"
#include "teson/train/parallel/column.h"
#include "teson/train/participant.h"
#include "teson/train/recovery/membership.h"
#include "teson/train/step/lane_gradients.h"
#include "teson/train/step/overlapped_wave.h"

namespace teson::train {

/// All-reduces a step's gradient across replicas. The sum outlives an epoch, since the next one may
/// commit it or finish it. The replica and the membership outlive this.
class GradientReducer {
 public:
  /// Tiles are 1 MiB of fp32, or smaller if a gradient would have fewer than tiles_min.
  static constexpr std::size_t tile_elements_max = std::size_t{256} * 1024;
  static constexpr std::size_t tiles_min = 4;

  struct Options {
    std::size_t elements = 0;  ///< of a GradientBuffer
    std::size_t late = 0;      ///< the elements from here on are known only after the pass
    std::int64_t model_elements = 0;
    /// Whether a later epoch may use the final tiles of an interrupted sum. It cannot if lanes also
    /// have results outside the sum.
    bool keeps_tiles = true;
    /// Whether overlap() leaves the sum in its wave's buffer: see reduce_in_place.
    bool overlaps_in_place = false;
    quorum::Phase pass_phase = quorum::Phase::compute;
  };
  GradientReducer(const Participant& replica, Membership& membership, const Options& options);

  /// Whether every tile of the running step's sum is final at some member, so that nothing is left
  /// to compute. Never on a device, where no part of an interrupted all-reduce can be trusted.
  bool is_final(const quorum::EpochRecord& epoch) const;
  bool can_overlap(const Column& column, const quorum::EpochRecord& epoch) const;
  /// Starts the step's all-reduce before the replica's last wave, which is the open lane of
  /// `gradients`, and returns the listener for that wave. Null if nothing can overlap. Each rank is
  /// free to skip this. After it, either reduce() follows or the column is closed.
  Result<GradientListener*> overlap(const Column& column, const quorum::EpochRecord& epoch,
                                    LaneGradients& gradients, int wave);
  /// A pass starts or stops waiting for peers.
  void set_waiting(bool is_waiting);
  /// How long overlapped passes have waited for peers since the last call. Only a device's do.
  Duration take_waiting_time() { return std::exchange(waited_, {}); }
  /// A collective of the column. `gradients` hold this replica's waves, and stay as they are.
  Result<void> reduce(const Column& column, const quorum::EpochRecord& epoch,
                      const LaneGradients& gradients);
  /// The same on a device, without memory for the sum: it overwrites one of `gradients`. Their
  /// lanes are then lost, and they must be cleared before the next attempt.
  Result<void> reduce_in_place(const Column& column, const quorum::EpochRecord& epoch,
                               LaneGradients& gradients);
  /// Whether that has happened since the last call. A replica that fails before it arrives at the
  /// all-reduce costs the others no lane.
  bool take_lanes_lost() { return std::exchange(are_lanes_lost_, false); }

  /// A GradientBuffer, valid from the end of reduce() until the next wave. With one replica it lies
  /// in `gradients`.
  const float* sum() const { return sum_; }
  std::uint64_t digest() const { return digest_; }
  /// Releases the memory until the next reduce().
  void free() { buffer_.reset(); }

 private:
  using Held = std::vector<std::vector<TreeNode>>;
  void start(const Column& column, const quorum::EpochRecord& epoch, Held held,
             const std::vector<float*>& own, float* place = nullptr);
  std::unique_ptr<Reduction> on_host(const Column& column, const quorum::EpochRecord& epoch,
                                     Held held, const std::vector<float*>& own);
  std::unique_ptr<Reduction> on_device(const Column& column, const quorum::EpochRecord& epoch,
                                       Held held, const std::vector<float*>& own,
                                       std::vector<bool> offloaded = {});
  std::int64_t step() const { return replica_.state().step + 1; }

  const Participant& replica_;
  Membership& membership_;
  Options options_;
  std::size_t tile_elements_;
  float* sum_ = nullptr;
  Array buffer_, scratch_;  ///< empty until there are several replicas
  std::vector<std::uint64_t> tile_digests_;
  std::uint64_t digest_ = 0;

  std::unique_ptr<SideStream> stream_;    ///< on a device
  std::unique_ptr<Reduction> reduction_;  ///< the latest; null where the sum needs none
  std::optional<OverlappedWave> wave_;
  std::optional<std::int64_t> overlapped_in_;  ///< the epoch, from overlap() until reduce()
  std::optional<std::int64_t> reduced_in_;     ///< the epoch of the last reduce() that succeeded
  std::atomic<bool> is_computing_ = false;
  bool are_lanes_lost_ = false;
  Instant waiting_since_{};
  Duration waited_{};
};

}  // namespace teson::train
