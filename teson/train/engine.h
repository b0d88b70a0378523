#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/train/arrays.h"
#include "teson/train/flat_layout.h"
#include "teson/train/frozen_weights.h"
#include "teson/train/gradient_listener.h"

namespace teson::data {
struct Batch;
}

namespace teson::job {
struct Config;
}

namespace teson::train {

class ParameterStore;
class Partition;
class ReplicaMesh;
struct StoreParts;

/// What the random numbers of a pass begin with: a function of the run's seed and the batch's
/// place.
std::uint32_t random_seed(const data::Batch& batch, std::uint64_t seed);

/// What a pass reads of a table that it looks rows up in, and of whose gradient it changes no other
/// rows.
struct Lookup {
  std::vector<std::int64_t> rows;  ///< in any order, some perhaps twice
  std::size_t columns = 0;
};

/// What a pass needs of the other ranks of a group, and has for them, where none of them has all
/// weights. A bucket is a part of the flat storage, in which several parameters lie side by side.
/// The engine calls these from the pass's own thread, in the order of its list of calls, which is
/// the same on all ranks. An error ends the pass.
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
};

/// What a rank computes: a model's loss and its gradient, over weights in flat storage. Everything
/// else of a step (lanes, reduction, vote, optimizer, checkpoints) is the same for every engine.
/// One thread at a time.
class Engine {
 public:
  virtual ~Engine() = default;

  /// What the bits of a gradient depend on besides weights and tokens, in words: "arithmetic 2,
  /// libtorch 2.13.0, AVX512, 1 thread". Ranks that differ in it do not train together.
  virtual std::string execution_class() const = 0;

  /// Where each parameter lies in the weights and in a gradient.
  virtual const FlatLayout& layout() const = 0;
  /// From now on this engine is one rank's part of a model-parallel model: layout() has only its
  /// parameters, and passes are collectives of the mesh, whose groups outlive this. It comes
  /// before any other use. `invalid` if the model cannot be split like that.
  virtual Result<void> parallelize(const job::Config& config, const ReplicaMesh& mesh);
  /// Null before that.
  virtual const Partition* partition() const { return nullptr; }
  /// The layout of the whole model, as checkpoints have it.
  const FlatLayout& whole_layout() const;
  /// The master weights: layout().elements floats, the engine's own, which make_arrays() can work
  /// on. Whoever changes elements [begin, end) calls publish(begin, end) before the next pass.
  virtual float* weights() = 0;
  virtual void publish(std::int64_t begin, std::int64_t end) = 0;
  void publish() { publish(0, layout().elements); }
  /// Gives the weights [begin, end), whole blocks, the values that the model begins with. Until
  /// then they are zero and take no memory, or have these values already.
  virtual Result<void> draw(std::int64_t begin, std::int64_t end);
  /// Draws and publishes all of them, and loads the frozen weights.
  Result<void> draw();
  /// The arrays that weights lie in, if each has pages of its own (base/pages.h), so that other
  /// memory can take their place: that of weights(), and what passes read if it is another.
  virtual std::vector<std::span<std::byte>> weight_pages() { return {}; }
  /// Null if the model has none to be loaded. They are not part of layout().
  virtual const FrozenWeights* frozen() const { return nullptr; }
  /// Loads all frozen weights, unless this has been done.
  Result<void> load_frozen();

  /// From now on each pass tells `buckets`, which outlives this, of bucket i: elements
  /// [cuts[i], cuts[i + 1]). Returns the weights as passes read them, numbers of fp32 or bf16 in
  /// the order of the layout. `invalid`: this engine does not know when it needs which weights.
  ///
  /// Buckets from layout().elements on are frozen ones (see join_buckets), which are never
  /// scattered. If the cuts end there, frozen weights are always present.
  virtual Result<std::span<std::byte>> share(std::vector<std::int64_t> cuts, PassBuckets& buckets);

  /// Forward and backward: adds the gradient of the batch's loss to `gradient` (layout().elements
  /// floats of make_arrays()). Returns the loss: the sum over all predicted tokens, in nats. A pure
  /// function of weights and batch.
  virtual Result<float> add_gradient(const data::Batch& batch, float* gradient) = 0;
  /// The same, telling `listener` of the parts of `gradient` that are final. By default of none.
  virtual Result<float> add_and_report_gradient(const data::Batch& batch, float* gradient,
                                                GradientListener& /*listener*/) {
    return add_gradient(batch, gradient);
  }
  /// In a pipeline stage before the last: runs the forward half of a later add_gradient. Those
  /// follow in the same order.
  virtual Result<void> forward(const data::Batch& batch);
  /// Forward alone.
  virtual Result<float> loss(const data::Batch& batch) = 0;
  /// Prepares loss() for the weights that `read` gives, which stays valid until the next call. An
  /// engine that is used for nothing else may read each bucket only while a pass needs it.
  virtual Result<void> evaluate_with(const ReadFloats& read);

  /// The number of targets that the loss of the last pass, over `batch`, is a sum of.
  virtual double targets(const data::Batch& batch) const;
  /// For each entry of the layout, whether the last add_gradient gave it a gradient. Always empty
  /// for a model that uses all its parameters in every pass.
  virtual std::span<const std::uint8_t> used() const { return {}; }

  /// For Muon: replaces a matrix, [rows, columns], by one with the same singular vectors whose
  /// singular values are all between 0.5 and 1.5.
  virtual Result<void> orthogonalize(float* matrix, std::int64_t rows, std::int64_t columns) = 0;

  /// Calls work(first, last) for ranges that cover [0, count), on the threads that the passes use;
  /// returns when all are done. `work` must not throw.
  virtual void parallel_for(std::int64_t count,
                            const std::function<void(std::int64_t, std::int64_t)>& work) = 0;

  /// For arrays that lie where the weights do. Here: ordinary memory. The engine outlives it.
  virtual std::unique_ptr<Arrays> make_arrays();
  /// A collective of the group. Here: a store over weights() and add_gradient(). An engine that
  /// makes another one may have neither.
  virtual Result<std::unique_ptr<ParameterStore>> make_store(const StoreParts& parts);

 private:
  bool has_loaded_frozen_ = false;
};

}  // namespace teson::train
