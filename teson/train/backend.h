#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/train/arrays.h"
#include "teson/train/pass.h"

namespace teson::train {

class Engine;
class ParameterStore;
struct StoreParts;

/// Runs an evaluation pass.
using Evaluate = std::function<Result<PassResult>(const data::Batch& batch)>;

/// Where a rank computes, and so where its arrays lie: host memory or a device.
class Backend {
 public:
  virtual ~Backend() = default;

  /// See Engine::execution_class.
  virtual std::string execution_class() const = 0;
  /// For a model with this layout.
  virtual std::unique_ptr<Arrays> make_arrays(const FlatLayout& layout) const = 0;
  /// A collective of the group.
  virtual Result<std::unique_ptr<ParameterStore>> make_store(const StoreParts& parts) const = 0;
  /// A store for evaluation alone, of the master weights that `read` gives. Where it can and the
  /// job is sharded or on a device, it holds each bucket only while a pass reads it, so one process
  /// evaluates a model that it cannot hold. The engine and what `read` reads outlive the result.
  virtual Result<Evaluate> open_evaluation(const Engine& engine, const job::ClusterSection& cluster,
                                           ReadFloats read) const = 0;
};

/// A backend in host memory. Without `shares_memory`, ranks on one host send each other their
/// weights as if they were on several.
std::unique_ptr<Backend> host_backend(std::string execution_class, HostKernels kernels,
                                      bool shares_memory = true);

/// The buckets in which an evaluation streams all weights, trained and frozen.
plan::Sharding streaming_of(const Model& model);

}  // namespace teson::train
