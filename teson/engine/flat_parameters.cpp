#include "teson/engine/flat_parameters.h"

#include <algorithm>
#include <exception>
#include <utility>

#include <ATen/core/grad_mode.h>
#include <ATen/ops/from_blob.h>
#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/engine/device/device_arrays.h"

namespace teson::engine {

Result<std::unique_ptr<FlatParameters>> FlatParameters::create(
    const std::vector<model::NamedParameter>& parameters, job::Compute compute,
    train::Model::Draw draw) {
  std::unique_ptr<FlatParameters> flat(new FlatParameters);
  job::ParameterTable table;
  for (const auto& [name, tensor, decay, kind] : parameters) {
    if (tensor.is_meta() || tensor.scalar_type() != at::kFloat)
      return fail(ErrorKind::invalid,
                  fmt::format("parameter {} is {} on {}; expected float, and memory: create the "
                              "model so",
                              name, c10::toString(tensor.scalar_type()), tensor.device().str()));
    table.push_back({name, tensor.sizes().vec(), kind, decay});
    flat->leaves_.push_back(tensor);
  }
  at::NoGradGuard no_grad;
  try {
    const bool has_values = !draw;
    flat->model_ = std::make_shared<train::Model>(
        std::move(table), train::Model::Dtypes{compute, compute}, std::move(draw));
    const train::Model& model = *flat->model_;
    flat->set_arrays(model.weights(), c10::kCPU);
    for (std::size_t i = 0; i < parameters.size(); ++i) {
      const job::Parameter& parameter = model.parameters()[i];
      at::Tensor& leaf = flat->leaves_[i];
      if (has_values)
        tensor_at(c10::kCPU, model.master().data() + parameter.offset, parameter.shape).copy_(leaf);
      if (parameter.is_frozen()) leaf.set_requires_grad(false);
      leaf.mutable_grad().reset();
      leaf.set_data(flat->view_for(parameter));
    }
    if (has_values) model.publish(0, model.layout().elements);
  } catch (const std::exception& error) {
    return fail(ErrorKind::failed,
                fmt::format("moving the parameters into flat storage: {}", error.what()));
  }
  return flat;
}

void FlatParameters::set_arrays(const train::WholeWeights& weights, c10::Device device) {
  const at::ScalarType dtype = scalar_type(model_->dtypes().trained);
  const auto flat = [&](std::span<std::byte> array) {
    // The module may outlive the model.
    return at::for_blob(array.data(),
                        static_cast<std::int64_t>(array.size() / c10::elementSize(dtype)))
        .deleter([pages = model_->pages()](void*) {})
        .options(at::device(device).dtype(dtype))
        .target_device(device)
        .make_tensor();
  };
  trained_ = flat(weights.trained);
  frozen_ = flat(weights.frozen);
}

at::Tensor FlatParameters::view_for(const job::Parameter& parameter) const {
  const std::int64_t first = parameter.is_frozen() ? model_->layout().elements : 0;
  return (parameter.is_frozen() ? frozen_ : trained_)
      .narrow(0, parameter.offset - first, parameter.elements)
      .view(parameter.shape);
}

std::vector<graph::Parameter> FlatParameters::captured() const {
  std::vector<graph::Parameter> leaves;
  for (std::size_t i = 0; i < leaves_.size(); ++i) {
    const job::Parameter& parameter = model_->parameters()[i];
    leaves.push_back({parameter.name, leaves_[i], parameter.offset, parameter.is_frozen()});
  }
  std::ranges::sort(leaves, {}, &graph::Parameter::position);
  return leaves;
}

void FlatParameters::bind_weights(const train::WholeWeights& weights, c10::Device device) {
  if (weights.trained.data() == trained_.const_data_ptr() &&
      weights.frozen.data() == frozen_.const_data_ptr())
    return;
  at::NoGradGuard no_grad;
  set_arrays(weights, device);
  for (std::size_t i = 0; i < leaves_.size(); ++i)
    leaves_[i].set_data(view_for(model_->parameters()[i]));
}

void FlatParameters::bind_gradients(float* buffer) {
  TESON_CHECK(buffer != nullptr);
  const at::Tensor bound = tensor_at(trained_.device(), buffer, {model_->layout().elements});
  gradients_.resize(leaves_.size());
  for (std::size_t i = 0; i < leaves_.size(); ++i) {
    const job::Parameter& parameter = model_->parameters()[i];
    if (parameter.is_frozen()) continue;
    gradients_[i] = bound.narrow(0, parameter.offset, parameter.elements).view(parameter.shape);
    if (trained_.scalar_type() == at::kFloat) leaves_[i].mutable_grad() = gradients_[i];
  }
}

void FlatParameters::collect_gradients() {
  TESON_CHECK(gradients_.size() == leaves_.size());
  at::NoGradGuard no_grad;
  for (std::size_t i = 0; i < leaves_.size(); ++i) {
    if (!gradients_[i].defined()) continue;
    at::Tensor& gradient = leaves_[i].mutable_grad();
    if (trained_.scalar_type() == at::kFloat) {
      // Autograd adds in place to a gradient that is there; were it ever to replace one, the buffer
      // would stay empty unnoticed.
      TESON_CHECK(gradient.defined() && gradient.const_data_ptr() == gradients_[i].const_data_ptr(),
                  model_->parameters()[i].name);
    } else if (gradient.defined()) {
      gradients_[i].add_(gradient);
      gradient.reset();
    }
  }
}

}  // namespace teson::engine
