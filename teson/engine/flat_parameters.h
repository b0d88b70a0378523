#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/engine/frozen_parameters.h"
#include "teson/graph/capture.h"
#include "teson/model/language_model.h"
#include "teson/train/flat_layout.h"

namespace teson::engine {

/// Zeros; on a CPU in pages of their own, which others may take the place of.
at::Tensor flat_array(std::int64_t elements, const at::TensorOptions& options);

/// A model's parameters moved into one flat fp32 storage (the master weights), and their gradients
/// into flat fp32 buffers of the same layout, so that reduction, optimizer, checkpoint and healing
/// see one array each.
///
/// Compute in fp32: the module's parameters are views of the master weights, and backward adds
/// straight into the bound buffer. Compute in bf16: the module's parameters are views of a flat
/// bf16 copy, refreshed by publish(); backward leaves bf16 gradients that collect_gradients() adds
/// into the bound buffer.
///
/// A lane:
///   flat.bind_gradients(buffer);  // all zeros
///   for each microbatch: model.loss_sum(tokens).backward(), then flat.collect_gradients();
///
/// Threads: one at a time. The model must outlive this and stay on its device, where weights and
/// gradients lie, too.
class FlatParameters {
 public:
  using Draw = DrawValues;

  /// Takes over the parameters of a model created in kFloat; its values become the master weights.
  /// `compute`: kFloat or kBFloat16. `draw`: for a model that was created without values, and so
  /// without memory; they come with draw(). Frozen parameters need it, and go to frozen().
  static Result<std::unique_ptr<FlatParameters>> create(
      const std::vector<model::NamedParameter>& parameters, at::ScalarType compute = at::kFloat,
      Draw draw = {});

  const train::FlatLayout& layout() const { return layout_; }
  std::int64_t elements() const { return layout_.elements; }
  /// Null if there are none.
  const FrozenParameters* frozen() const { return frozen_.get(); }
  /// Empty if there are none.
  train::FlatLayout frozen_layout() const {
    return frozen_ ? frozen_->layout() : train::FlatLayout();
  }
  at::Device device() const { return master_.device(); }
  /// The master weights, elements() floats, 64-byte aligned. After changing them call publish().
  float* weights() { return weights_; }
  const float* weights() const { return weights_; }
  /// Gives the master weights [begin, end), whole blocks, their first values, unless the model had
  /// them.
  void draw(std::int64_t begin, std::int64_t end);
  /// Writes the first values from element `begin` on, whole blocks, to zeros on any device.
  void copy_initial(std::int64_t begin, const at::Tensor& into) const;

  /// The parameters that create() was given, and the first values of one of them, from any element.
  const std::vector<model::NamedParameter>& given() const { return given_; }
  void read_initial(std::size_t parameter, std::int64_t first, std::span<float> into) const;

  /// For graph::capture: the module's leaves, and where each lies. Frozen ones follow elements().
  std::vector<graph::Parameter> captured() const;
  /// The flat array that the module's parameters are views of: weights(), or their bf16 copy.
  std::span<std::byte> compute_weights() const;
  const at::Tensor& compute_tensor() const {
    return compute_copy_.defined() ? compute_copy_ : master_;
  }

  /// Shows the master weights [begin, end), which have changed, to the module. Nothing to do in
  /// fp32; one rounding pass in bf16.
  void publish(std::int64_t begin, std::int64_t end);

  /// From now on gradients go into `buffer`: elements() floats of the caller's, which must live
  /// until another is bound or this ends. Its contents stay: backward adds to them.
  void bind_gradients(float* buffer);
  /// Call after every backward(). Also makes sure that the gradients are where they belong.
  void collect_gradients();

 private:
  FlatParameters() = default;

  train::FlatLayout layout_;
  at::ScalarType compute_ = at::kFloat;
  Draw draw_;
  std::vector<model::NamedParameter> given_;
  std::vector<std::size_t> numbers_;  // of each entry of the layout, for draw_
  std::unique_ptr<FrozenParameters> frozen_;
  at::Tensor master_;                   // fp32, flat
  at::Tensor compute_copy_;             // bf16, flat; undefined in fp32
  std::vector<at::Tensor> parameters_;  // the module's leaves, in the order of layout_.entries
  std::vector<at::Tensor> gradients_;   // views of the bound buffer
  float* weights_ = nullptr;
};

}  // namespace teson::engine
