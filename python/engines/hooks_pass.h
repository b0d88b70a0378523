#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/train/engine.h"

#define TESON_EXPORT extern "C" [[gnu::visibility("default")]]

/// The collectives of one pass, which Python calls through teson_gather and its neighbours.
struct TesonBuckets {
  teson::train::PassBuckets& collectives;
  std::function<void(std::size_t bucket)> on_gathered;
  const teson::train::PassExperts* experts;
  std::optional<teson::Error> error;  ///< the first one, which ends the pass
};

/// train::PassExperts::Shard.
struct TesonExpertShard {
  const void* weights;
  std::size_t width;
  float* sum;
  std::size_t* cuts;  ///< Python's, with an element for each rank and one more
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
  std::int64_t samples;           ///< the answer: PassResult::samples
  std::uint8_t* used;             ///< the answer: PassResult::used
  const TesonListener* listener;  ///< null unless the all-reduce overlaps this pass
  bool is_refused;                ///< the answer of a failed pass: another try would not help
  float* routing;                 ///< the answer: PassResult::routing
  std::int32_t shard;             ///< under expert parallelism, like the next two; else -1
  bool is_first, is_last;         ///< of its lane
};

/// Where the module's tensors belong. Each array has an element for each entry of Python's layout.
struct TesonPlace {
  const char* device;
  const std::int64_t* offsets;
  void* const* addresses;
  void** storages;  ///< the answer: each entry's c10::StorageImpl, which Python keeps alive
  void** stored;    ///< the answer: the one at its address, of which that may be an fp32 copy
};

/// Python's half. Each function returns whether it succeeded, and gives texts, also an error's
/// words, to teson_answer.
struct TesonModule {
  /// Makes the module. Takes its part of the configuration, answers the layout, both as JSON.
  bool (*build)(const char* settings);
  /// Makes the module use that memory; answers what its arithmetic depends on.
  bool (*place)(TesonPlace* place);
  /// Writes `count` initial values of an entry, from its element `first` on, to host memory.
  bool (*draw)(std::int64_t entry, std::int64_t first, std::int64_t count, float* into);
  bool (*run)(TesonPass* pass);
  /// train::Orthogonalize.
  bool (*orthogonalize)(float* matrix, std::int64_t rows, std::int64_t columns);
};

namespace teson::python {

/// The text that Python or this library gave last. One thread uses it at a time.
std::string& answer();

/// What the hooks need on a device, and so from libtorch.
struct HooksDevice {
  std::string name;  ///< as torch has it
  std::unique_ptr<train::Backend> backend;
  /// Points a c10::StorageImpl at memory that it does not own. Views and saved tensors follow.
  std::function<void(void* storage, void* memory)> point_storage;
};

/// The engine of a module that Python runs eagerly, with module hooks that ask for its buckets.
/// Without a device it computes on the CPU, and needs no libtorch.
Result<std::unique_ptr<train::Engine>> hooks_engine(const job::Config& config,
                                                    const TesonModule& module,
                                                    std::optional<HooksDevice> device = {});

}  // namespace teson::python
