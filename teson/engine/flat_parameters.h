#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/graph/capture.h"
#include "teson/model/language_model.h"
#include "teson/train/model.h"

namespace teson::engine {

inline at::ScalarType scalar_type(job::Compute compute) {
  return compute == job::Compute::bf16 ? at::kBFloat16 : at::kFloat;
}

/// A module's parameters as views of flat arrays, and their gradients in flat fp32 buffers of the
/// same layout, so that reduction, optimizer, checkpoint and healing see one array each.
///
/// Compute in fp32: the module's parameters are views of the master weights, and backward adds
/// straight into the bound buffer. Compute in bf16: the module's parameters are views of a flat
/// bf16 copy; backward leaves bf16 gradients that collect_gradients() adds into the bound buffer.
///
/// A lane:
///   flat.bind_gradients(buffer);  // all zeros
///   for each microbatch: model.loss_sum(tokens).backward(), then flat.collect_gradients();
///
/// Threads: one at a time.
class FlatParameters {
 public:
  /// Takes over the parameters of a model created in kFloat, which become views of model()'s
  /// arrays. Without `draw`, their values become the master weights.
  static Result<std::unique_ptr<FlatParameters>> create(
      const std::vector<model::NamedParameter>& parameters,
      job::Compute compute = job::Compute::fp32, train::Model::Draw draw = {});

  const std::shared_ptr<train::Model>& model() const { return model_; }
  /// For graph::capture: the module's leaves, and where each lies. Frozen ones come last.
  std::vector<graph::Parameter> captured() const;

  /// From now on the parameters are views of these arrays, and gradients lie on their device.
  void bind_weights(const train::WholeWeights& weights, c10::Device device);
  /// From now on gradients go into `buffer`: floats of the caller's for the model's layout, which
  /// must live until another is bound or this ends. Its contents stay: backward adds to them.
  void bind_gradients(float* buffer);
  /// Call after every backward(). Also makes sure that the gradients are where they belong.
  void collect_gradients();

 private:
  FlatParameters() = default;
  void set_arrays(const train::WholeWeights& weights, c10::Device device);
  at::Tensor view_for(const job::Parameter& parameter) const;

  std::shared_ptr<train::Model> model_;
  std::vector<at::Tensor> leaves_;     // in the order of model_->parameters()
  std::vector<at::Tensor> gradients_;  // likewise: views of the bound buffer, unless frozen
  at::Tensor trained_, frozen_;        // flat
};

}  // namespace teson::engine
