#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/plan/sharding.h"
#include "teson/train/gradient_listener.h"
#include "teson/train/model.h"

namespace teson::data {
struct Batch;
}

namespace teson::train {

class ReplicaMesh;
struct PassExperts;

/// The seed of a pass's random numbers: a function of the run's seed and the batch's place.
std::uint32_t random_seed(const data::Batch& batch, std::uint64_t seed);

/// The rows that a pass reads of an embedding table. It changes no others of its gradient.
struct Lookup {
  std::vector<std::int64_t> rows;  ///< in any order, some perhaps twice
  std::size_t columns = 0;
};

/// What a pass asks of its store, where not all weights are there throughout. It calls these from
/// its own thread, in the same order on all ranks. An error ends the pass.
class PassBuckets {
 public:
  virtual ~PassBuckets() = default;

  /// The pass is about to read the weights of the first of these buckets: returns once they are
  /// there. It will ask for the others later, in this order. `lookup`: the bucket is a table, of
  /// which it needs no more than these rows.
  virtual Result<void> gather(std::span<const std::size_t> buckets,
                              const std::optional<Lookup>& lookup) = 0;
  /// It does not read them any more, or not before another gather.
  virtual void drop(std::size_t bucket) = 0;
  /// It adds nothing more to the bucket's gradient.
  virtual Result<void> scatter(std::size_t bucket) = 0;

  // Host memory has a fixed address for every element, so only a device has the rest.

  /// Where a gathered bucket lies, if it is transient.
  virtual const void* transient_weights(std::size_t /*bucket*/) const { return nullptr; }
  /// Returns zeros for a transient gradient, which is scattered next.
  virtual Result<float*> open_gradient(std::size_t /*bucket*/) { return nullptr; }
  /// Takes the place of all other calls for Gathers::as_planned. `slot` is the bucket's memory if
  /// it is transient, else null. `is_bf16`: its type.
  virtual Result<void> issue(plan::BucketStep /*step*/, std::size_t /*bucket*/, void* /*slot*/,
                             bool /*is_bf16*/) {
    return fail(ErrorKind::invalid, "host memory has no planned collectives");
  }
};

enum class PassKind : std::uint8_t {
  evaluation,  ///< forward alone
  training,    ///< forward and backward, or what a stage_forward has left of them
  /// In a pipeline stage before the last: the forward half of a later training pass. Those follow
  /// in the same order.
  stage_forward,
};

/// What a store gives a pass. All memory is where the backend computes.
struct PassCall {
  const data::Batch& batch;
  PassKind kind = PassKind::training;
  WholeWeights weights;       ///< the same in every call of a graph
  float* gradient = nullptr;  ///< the whole one, to be added to; null if there is none
  /// Both are null if all weights are there throughout. The sharding is the same in every call of a
  /// kind.
  PassBuckets* buckets = nullptr;
  const plan::Sharding* sharding = nullptr;
  GradientListener* listener = nullptr;  ///< may be told of final parts; null with `buckets`
  Transport* transport = nullptr;  ///< of `buckets` on a device; its failure ends a wait for that
  bool is_trial = false;           ///< the pass may compile, and block the host
  const PassExperts* experts = nullptr;  ///< null without expert parallelism
  std::span<float> shard{};  ///< on a device: what the reduce-scatters of `buckets` overwrite
};

struct PassResult {
  float loss = 0;            ///< the sum over all targets, in nats
  double targets = 0;        ///< how many these are
  std::int64_t samples = 0;  ///< that data.function has made; 0 for other data
  /// With PassTraits::reports_use, for each entry of the layout: whether the last training pass
  /// gave it a gradient. It is valid until the next pass.
  std::span<const std::uint8_t> used;
  std::span<const float> routing{};  ///< see Totals::routing; valid as long as `used`
};

/// How a pass can get weights that are sharded.
enum class Gathers : std::uint8_t {
  never,       ///< it needs all of them throughout
  on_demand,   ///< it asks for each bucket
  as_planned,  ///< on a device: its graph has a plan::BucketSchedule, and the slots
};

struct PassTraits {
  std::string execution_class{};  ///< what it adds to that of the backend
  Gathers gathers = Gathers::never;
  bool reports_use = false;            ///< it may leave parameters without a gradient
  std::vector<std::size_t> experts{};  ///< of each layer whose routing it reports
};

/// A way to run a model's code: operator by operator, as a graph, or in Python with module hooks.
/// One thread at a time.
class Pass {
 public:
  virtual ~Pass() = default;

  virtual PassTraits traits() const = 0;
  /// A pure function of weights and batch.
  virtual Result<PassResult> run(const PassCall& call) = 0;

  /// From now on it computes one rank's part of a model-parallel model, which it returns. Passes
  /// are then collectives of the mesh, whose groups outlive this.
  virtual Result<std::shared_ptr<Model>> parallelize(const job::Config& config,
                                                     const ReplicaMesh& mesh);
  /// A collective of that mesh, before the first pass.
  virtual Result<void> connect(Arrays& /*arrays*/) { return {}; }
};

}  // namespace teson::train
