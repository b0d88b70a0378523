#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/train/engine.h"

#define TESON_EXPORT extern "C" [[gnu::visibility("default")]]

/// The collectives of one pass, which Python calls through teson_gather and its neighbours.
struct TesonBuckets {
  teson::train::PassBuckets& collectives;
  std::span<const std::int64_t> cuts;  ///< train::join_buckets
  /// Returns zeros for a bucket's gradient, in a pass that has no whole gradient.
  std::function<teson::Result<float*>(std::size_t bucket)> open_gradient;
  std::optional<teson::Error> error;  ///< the first one, which ends the pass
};

/// Where a pass reports final gradients, through teson_report_final.
struct TesonListener {
  teson::train::GradientListener& listener;
  const teson::train::FlatLayout& layout;
};

/// One pass, as ctypes sees it.
struct TesonPass {
  const std::int64_t* tokens;     ///< [rows, width]; null: Python makes the batch
  const std::int64_t* positions;  ///< [rows, width], or null
  std::int64_t rows, width;
  std::int64_t step;
  std::int32_t lane, microbatch;
  std::uint32_t seed;        ///< for random numbers
  bool training;             ///< false: the loss alone, in evaluation mode
  float* gradient;           ///< the whole gradient, to be added to; or null
  TesonBuckets* buckets;     ///< null if all weights are there throughout
  const std::int64_t* cuts;  ///< of `buckets`
  std::int64_t bucket_count;
  float loss;                     ///< the answer: the sum over all targets
  double targets;                 ///< the answer: how many these are
  std::uint8_t* used;             ///< the answer: Engine::used
  const TesonListener* listener;  ///< null unless the all-reduce overlaps this pass
  bool is_refused;                ///< the answer of a failed pass: another try would not help
};

/// Where the module's tensors belong. Each array has an element for each entry of Python's layout.
struct TesonPlace {
  const char* device;
  const std::int64_t* offsets;
  void* const* addresses;
  void** storages;  ///< the answer: each entry's c10::StorageImpl, which Python keeps alive
};

/// Python's half. Each function returns whether it succeeded, and gives texts, also an error's
/// words, to teson_answer.
struct TesonModule {
  /// Makes the module. Takes its part of the configuration, answers the layout, both as JSON.
  bool (*build)(const char* settings);
  /// Makes the module use that memory; answers what its arithmetic depends on.
  bool (*place)(TesonPlace* place);
  /// Writes `count` initial values of an entry, from its element `first` on, to host memory. They
  /// are fp32 or bf16, by their `width` in bytes.
  bool (*draw)(std::int64_t entry, std::int64_t first, std::int64_t count, void* into,
               std::int64_t width);
  bool (*run)(TesonPass* pass);
  /// Engine::orthogonalize.
  bool (*orthogonalize)(float* matrix, std::int64_t rows, std::int64_t columns);
};

namespace teson::python {

/// The text that Python or this library gave last. One thread uses it at a time.
std::string& answer();

/// A module that Python runs eagerly. Its entries are those of layout(), then of frozen_layout().
class PythonModule {
 public:
  static Result<PythonModule> build(const job::Config& config, const TesonModule& calls);

  const train::FlatLayout& layout() const { return layout_; }
  const train::FlatLayout& frozen_layout() const { return frozen_layout_; }
  /// The bytes of a frozen element. All other entries are fp32.
  std::size_t frozen_width() const { return frozen_width_; }

  /// The whole arrays may be null on a device, where storages() get their memory later.
  Result<void> place(const std::string& device, float* weights, std::byte* frozen);
  /// Of each entry, with frozen elements counted on from layout().elements.
  const std::vector<std::int64_t>& offsets() const { return offsets_; }
  const std::vector<void*>& storages() const { return storages_; }
  const std::string& execution_class() const { return class_; }

  /// TesonModule::draw.
  Result<void> draw(std::size_t entry, std::int64_t first, std::span<std::byte> into,
                    std::size_t width) const;
  /// Returns the loss. See TesonPass for the arguments.
  Result<float> run(const data::Batch& batch, bool training, float* gradient, TesonBuckets* buckets,
                    const TesonListener* listener = nullptr);
  double targets() const { return targets_; }
  std::span<const std::uint8_t> used() const { return used_; }

  Result<void> orthogonalize(float* matrix, std::int64_t rows, std::int64_t columns) const;

 private:
  PythonModule(const job::Config& config, const TesonModule& calls);

  TesonModule calls_;
  std::uint64_t seed_;
  std::size_t frozen_width_;
  train::FlatLayout layout_, frozen_layout_;
  std::vector<std::int64_t> offsets_;
  std::vector<void*> storages_;
  std::string class_;
  double targets_ = 0;
  std::vector<std::uint8_t> used_;
};

/// Whether the ranks of a replica each hold only a part of the weights.
inline bool shards_weights(const job::Config& config) {
  return config.cluster.shards > 1 && config.cluster.share == job::Share::weights;
}

}  // namespace teson::python
