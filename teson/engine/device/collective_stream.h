#pragma once

#include <cstddef>
#include <deque>
#include <memory>
#include <span>

#include <ATen/core/Tensor.h>
#include <c10/core/Event.h>

#include "teson/train/parallel/shard_collectives.h"
#include "teson/train/sharding/parameter_store.h"

namespace teson::engine {

/// Runs a replica's collectives on a stream of their own. Each starts after all that is queued on
/// the current stream, and its memory must be left alone until the matching wait, which holds up
/// the current stream. Waits match starts of their kind in order.
///
/// Unless the pass is a graph, a wait also holds up the host. Eager code may fill the launch queue
/// or read a value, and behind a stalled transfer nothing could end that.
///
/// `data` holds elements of the flat layout from `begin` on, within one bucket.
class CollectiveStream {
 public:
  /// A collective of a group of several ranks. A later failure aborts the group.
  static Result<std::unique_ptr<CollectiveStream>> open(const train::StoreParts& parts,
                                                        c10::Device device);

  /// `shards`: of the trained or the frozen weights. `own`: this rank's part in any dtype, or
  /// undefined if it is in `data` already.
  Result<void> all_gather(const train::Shards& shards, const at::Tensor& data, std::size_t begin,
                          const at::Tensor& own);
  Result<void> wait_all_gather();
  /// `data` is fp32 or bf16. `sum` gets this rank's part, in fp32.
  Result<void> reduce_scatter(const at::Tensor& data, std::size_t begin, const at::Tensor& sum);
  Result<void> wait_reduce_scatter();

  /// See train::Transport::wait.
  Result<void> drain() { return transport_->wait(); }
  train::Transport& transport() const { return *transport_; }
  /// See train::ShardCollectives::scratch. The current stream waits for the queued reduce-scatters.
  std::span<float> scratch() const;

 private:
  CollectiveStream(const train::StoreParts& parts, c10::Device device,
                   std::unique_ptr<train::Transport> transport, train::ShardMesh mesh);
  at::Tensor own_part(const at::Tensor& data, std::span<const std::size_t> cuts) const;
  void follow_compute() const;
  Result<void> wait_oldest(std::deque<c10::Event>& events) const;

  const train::Shards& shards_;
  std::size_t rank_;
  bool host_waits_;
  c10::Stream stream_;
  std::unique_ptr<train::Transport> transport_;
  train::ShardCollectives collectives_;
  std::deque<c10::Event> gathers_, scatters_;
};

}  // namespace teson::engine
