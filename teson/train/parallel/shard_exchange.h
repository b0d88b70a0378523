#pragma once

#include <memory>
#include <mutex>
#include <thread>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/thread.h"
#include "teson/train/arrays.h"
#include "teson/train/group.h"
#include "teson/train/parallel/rooted_collectives.h"

namespace teson::train {

/// Moves Python's tensors between the ranks of a replica while they compute. Python decides what
/// moves, and one set of transfers is under way at a time. One thread.
class ShardExchange {
 public:
  /// All ranks name the same broadcasts and reductions, in the same order.
  struct Transfers {
    Exchange direct{.name = "teson::shards"};
    std::vector<RootedArray> broadcasts;
    std::vector<RootedArray> reductions;  ///< in the memory of the Arrays
    /// The same among the ranks of this rank's line, which has the roots.
    std::vector<RootedArray> line_broadcasts, line_reductions;
    Exchange last{.name = "teson::pieces"};  ///< follows all others, as `direct` precedes them

    bool empty() const;
  };

  /// A collective of the group, which has several ranks. The arguments outlive it. Ranks that are
  /// equal modulo `lines` form a line, and compute with the same piece of a matrix.
  static Result<std::unique_ptr<ShardExchange>> connect(const Group& group, Arrays& arrays,
                                                        int lines = 1);

  /// Those `on_device` follow the work that is queued now. The memory stays untouched until `wait`
  /// has returned.
  Result<void> start(Transfers on_host, const Transfers& on_device);
  Result<void> wait();
  /// Makes the compute stream wait instead of the host. What is computed from the transfers may be
  /// garbage unless a later `wait` succeeds. The host may block on the device meanwhile, since a
  /// watchdog aborts the transfers after an error.
  Result<void> wait_on_stream();
  bool stages_through_host() const { return device_ && !device_->is_asynchronous(); }

 private:
  /// Its size must be the same on all ranks that reduce together.
  struct Scratch {
    Array memory;
    std::size_t elements = 0;
  };

  Result<void> run(Transport& transport, const Transfers& transfers);
  void reserve(Scratch& scratch, const std::vector<RootedArray>& reductions) const;

  Arrays* arrays_ = nullptr;
  ShardMesh mesh_;
  int lines_ = 1;
  Scratch scratch_, line_scratch_;
  std::unique_ptr<Transport> sockets_, device_;
  std::unique_ptr<SideStream> stream_;
  bool is_queued_ = false;  ///< on the stream
  Result<void> sent_;       ///< by the thread
  Thread thread_;
  std::mutex device_mutex_;
  std::jthread watchdog_;
};

}  // namespace teson::train
