#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <span>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/lane_tree.h"
#include "teson/train/arrays.h"
#include "teson/train/parallel/column.h"
#include "teson/train/parallel/reduction.h"

namespace teson::train {

/// The arguments of an all-reduce in device memory. Sizes, `lanes`, `held` and `late` are the same
/// on all ranks.
struct AllReduce {
  int lanes = 0;                            ///< leaves of the tree
  std::vector<std::vector<TreeNode>> held;  ///< by rank, disjoint
  std::vector<float*> parts;                ///< the values of this rank's nodes
  std::span<float> sum;                     ///< may be one of the parts
  std::span<float> scratch;
  /// The elements from here on are never released early.
  std::size_t late = std::numeric_limits<std::size_t>::max();
  std::function<void()> on_progress = [] {};
  /// Is told when release() or drain() starts and stops waiting for peers.
  std::function<void(bool)> on_waiting = [](bool) {};
  /// Which parts are in host memory, if any. Then only finish() may be called.
  std::vector<bool> offloaded{};
  std::vector<std::uint64_t> hosts{};  ///< see Transport::hosts
  /// Is called in finish() once all ranks have arrived. Only released rounds write `sum` earlier.
  std::function<void()> on_met = [] {};
};

/// Adds all ranks' parts along the lane tree, with the bits of Communicator::reduce_parts. It
/// writes only `sum`, which a failure leaves undefined. Other parts can then be reduced again.
/// Its segments are rounds, each as large as the scratch buffer allows. Where hosts have several
/// ranks each, those add their parts first, and then share the traffic to other hosts.
class DeviceAllReduce final : public Reduction {
 public:
  /// A peer that stalls must not fill the device's launch queue, since that would block the host.
  static constexpr std::size_t rounds_in_flight_max = 4;

  /// Released rounds run on `stream`. That takes an asynchronous transport and kernels that have
  /// run before, because loading one can block the host behind a transfer. Without a stream, only
  /// finish() may be called.
  DeviceAllReduce(const Column& column, Arrays& arrays, AllReduce job,
                  SideStream* stream = nullptr);

  std::span<const std::size_t> cuts() const override { return cuts_; }
  void release() override;
  void drain() override;
  Result<void> finish() override;

 private:
  /// Ranks that add up their nodes. The first `adders` of them take one slice each.
  struct Stage {
    std::vector<int> ranks;
    std::vector<std::vector<TreeNode>> held;  ///< by each of them
    std::size_t adders = 0;
    std::vector<TreeNode> sums;
  };
  void plan_by_host();
  Result<void> run_stage(std::size_t index, const std::vector<float*>& parts, std::span<float> sum,
                         std::span<float> scratch, bool waits);
  Result<void> meet();
  void enqueue_released();
  /// Where each part has its elements from `begin` on, in device memory.
  std::vector<float*> stage_parts(std::size_t begin, std::size_t end);
  Result<void> run_round(std::size_t begin, std::size_t end, bool waits);

  const Column& column_;
  Arrays& arrays_;
  AllReduce job_;
  SideStream* stream_;
  std::vector<Stage> stages_;
  std::size_t round_elements_ = 0;
  std::vector<std::size_t> cuts_;
  std::vector<Array> staged_;                ///< a round of each offloaded part
  std::size_t released_ = 0, enqueued_ = 0;  ///< rounds
  bool has_met_ = false;
  Result<void> outcome_;  ///< so far
};

}  // namespace teson::train
