#pragma once

#include <cstdint>
#include <functional>
#include <optional>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/graph/graph.h"
#include "teson/train/arrays.h"
#include "teson/train/gradient_listener.h"

namespace teson::data {
struct Batch;
}

namespace teson::engine {

class FlatParameters;

/// A pass on a device that asks for its collectives one by one, in the same order on all ranks.
class DevicePass {
 public:
  /// Carries out a collective. `slot` is the bucket's memory, or undefined if it is not transient.
  using OnCollective =
      std::function<Result<void>(const graph::Collective& collective, const at::Tensor& slot)>;

  virtual ~DevicePass() = default;

  virtual bool has_transient_weights() const = 0;
  virtual bool has_transient_gradients() const = 0;
  /// Whether the host may wait for the device within the pass, as eager code does.
  virtual bool synchronizes() const { return false; }
  /// The dtype of transient frozen weights, if it is not that of the trained ones.
  virtual std::optional<at::ScalarType> frozen_type() const { return std::nullopt; }

  /// Queues a pass on the current stream and returns its loss, which may not be computed yet.
  /// `weights` (always the same) and `gradient` are whole arrays, or null where buckets are
  /// transient.
  virtual Result<at::Tensor> enqueue(const data::Batch& batch, const void* weights, float* gradient,
                                     const OnCollective& on_collective) = 0;
  /// The same for a replica of one rank, telling `listener` of the parts of `gradient` that are
  /// final. From the first report on, the pass must not block the host. By default it reports none.
  virtual Result<at::Tensor> enqueue_and_report(const data::Batch& batch, const void* weights,
                                                float* gradient,
                                                train::GradientListener& /*listener*/) {
    return enqueue(batch, weights, gradient, {});
  }
  /// Queues train::Engine::forward.
  virtual Result<void> enqueue_forward(const data::Batch& /*batch*/, const void* /*weights*/,
                                       const OnCollective& /*on_collective*/) {
    return fail(ErrorKind::invalid, "this pass is not a pipeline stage");
  }
  /// train::Transport::wait for a pass that has transports of its own. `shards` may be null.
  virtual Result<void> drain(train::Transport* shards) {
    return shards != nullptr ? shards->wait() : Result<void>();
  }
};

/// An evaluator's all-gather: fills the slot of the bucket that starts at element `begin`.
Result<void> load_bucket(const FlatParameters& parameters, const train::ReadFloats& read,
                         std::int64_t begin, const at::Tensor& slot);

}  // namespace teson::engine
