#include "teson/engine/flat_parameters.h"

#include <algorithm>
#include <exception>
#include <iterator>
#include <utility>

#include <ATen/core/grad_mode.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/pages.h"
#include "teson/model/language_model.h"

namespace teson::engine {
namespace {

at::Tensor view_of(const at::Tensor& flat, const train::FlatEntry& entry) {
  return flat.narrow(0, entry.offset, entry.elements).view(entry.shape);
}

}  // namespace

at::Tensor flat_array(std::int64_t elements, const at::TensorOptions& options) {
  if (!options.device().is_cpu()) return at::zeros({elements}, options);
  const auto pages =
      allocate_pages(static_cast<std::size_t>(elements) * options.dtype().itemsize());
  return at::from_blob(pages.get(), {elements}, [pages](void*) {}, options);
}

Result<std::unique_ptr<FlatParameters>> FlatParameters::create(
    const std::vector<model::NamedParameter>& parameters, at::ScalarType compute, Draw draw) {
  if (compute != at::kFloat && compute != at::kBFloat16)
    return fail(ErrorKind::invalid,
                fmt::format("compute in {} is not available; expected float or bfloat16",
                            c10::toString(compute)));
  std::unique_ptr<FlatParameters> flat(new FlatParameters);
  flat->compute_ = compute;
  flat->draw_ = std::move(draw);
  flat->given_ = parameters;
  const at::Device device = parameters.empty() ? at::kCPU : parameters.front().tensor.device();
  for (std::size_t number = 0; number < parameters.size(); ++number) {
    const model::NamedParameter& parameter = parameters[number];
    if (device.is_meta() || parameter.tensor.device() != device ||
        parameter.tensor.scalar_type() != at::kFloat)
      return fail(ErrorKind::invalid,
                  fmt::format("parameter {} is {} on {}; expected float, and all on one device: "
                              "create the model so",
                              parameter.name, c10::toString(parameter.tensor.scalar_type()),
                              parameter.tensor.device().str()));
    TESON_CHECK(!parameter.frozen || flat->draw_, parameter.name);
    if (parameter.frozen) continue;
    flat->numbers_.push_back(number);
    const std::vector<std::int64_t> shape = parameter.tensor.sizes().vec();
    if (parameter.averaged) {
      flat->layout_.add_averaged(parameter.name, shape);
    } else {
      flat->layout_.add(parameter.name, shape, parameter.decay);
    }
    flat->parameters_.push_back(parameter.tensor);
  }
  at::NoGradGuard no_grad;
  try {
    const at::TensorOptions options = at::TensorOptions(device).dtype(at::kFloat);
    flat->master_ = flat_array(flat->layout_.elements, options);
    if (compute != at::kFloat)
      flat->compute_copy_ = flat_array(flat->layout_.elements, options.dtype(compute));
    const at::Tensor& shown = compute == at::kFloat ? flat->master_ : flat->compute_copy_;
    for (std::size_t i = 0; i < flat->parameters_.size(); ++i) {
      if (!flat->draw_)
        view_of(flat->master_, flat->layout_.entries[i]).copy_(flat->parameters_[i]);
      flat->parameters_[i].mutable_grad().reset();
      flat->parameters_[i].set_data(view_of(shown, flat->layout_.entries[i]));
    }
    if (flat->parameters_.size() < parameters.size())
      flat->frozen_ = std::make_unique<FrozenParameters>(parameters, compute, flat->draw_);
  } catch (const std::exception& error) {
    return fail(ErrorKind::failed, fmt::format("moving {} parameters into flat storage: {}",
                                               flat->layout_.elements, error.what()));
  }
  flat->weights_ = flat->master_.mutable_data_ptr<float>();
  if (!flat->draw_) flat->publish(0, flat->layout_.elements);
  return flat;
}

void FlatParameters::draw(std::int64_t begin, std::int64_t end) {
  if (draw_) copy_initial(begin, master_.narrow(0, begin, end - begin));
}

void FlatParameters::copy_initial(std::int64_t begin, const at::Tensor& into) const {
  const std::int64_t end = begin + into.numel();
  if (!draw_) {
    into.copy_(master_.slice(0, begin, end));
    return;
  }
  for (std::size_t i = 0; i < layout_.entries.size(); ++i) {
    const train::FlatEntry& entry = layout_.entries[i];
    const std::int64_t first = std::max(begin, entry.offset);
    const std::int64_t count = std::min(end, entry.offset + entry.elements) - first;
    if (count <= 0) continue;
    const at::Tensor values = at::empty({count}, at::kFloat);
    draw_(numbers_[i], first - entry.offset,
          {values.mutable_data_ptr<float>(), static_cast<std::size_t>(count)});
    into.narrow(0, first - begin, count).copy_(values);
  }
}

void FlatParameters::read_initial(std::size_t parameter, std::int64_t first,
                                  std::span<float> into) const {
  if (!draw_) {
    std::copy_n(weights_ + layout_.find(given_[parameter].name)->offset + first, into.size(),
                into.begin());
    return;
  }
  constexpr std::int64_t block = train::flat_block;
  const std::int64_t begin = first / block * block;
  const std::int64_t end = std::min((first + std::ssize(into) + block - 1) / block * block,
                                    given_[parameter].tensor.numel());
  std::vector<float> blocks(static_cast<std::size_t>(end - begin));
  draw_(parameter, begin, blocks);
  std::copy_n(blocks.begin() + (first - begin), into.size(), into.begin());
}

std::vector<graph::Parameter> FlatParameters::captured() const {
  std::vector<graph::Parameter> leaves;
  for (std::size_t i = 0; i < parameters_.size(); ++i)
    leaves.push_back({layout_.entries[i].name, parameters_[i], layout_.entries[i].offset});
  if (frozen_) std::ranges::move(frozen_->captured(elements()), std::back_inserter(leaves));
  return leaves;
}

std::span<std::byte> FlatParameters::compute_weights() const {
  const at::Tensor& shown = compute_tensor();
  return {static_cast<std::byte*>(shown.mutable_data_ptr()), shown.nbytes()};
}

void FlatParameters::publish(std::int64_t begin, std::int64_t end) {
  if (!compute_copy_.defined()) return;
  at::NoGradGuard no_grad;
  compute_copy_.narrow(0, begin, end - begin).copy_(master_.narrow(0, begin, end - begin));
}

void FlatParameters::bind_gradients(float* buffer) {
  TESON_CHECK(buffer != nullptr);
  const at::Tensor bound = at::from_blob(buffer, {layout_.elements}, master_.options());
  gradients_.clear();
  for (std::size_t i = 0; i < parameters_.size(); ++i) {
    gradients_.push_back(view_of(bound, layout_.entries[i]));
    if (compute_ == at::kFloat) parameters_[i].mutable_grad() = gradients_.back();
  }
}

void FlatParameters::collect_gradients() {
  TESON_CHECK(gradients_.size() == parameters_.size());
  at::NoGradGuard no_grad;
  for (std::size_t i = 0; i < parameters_.size(); ++i) {
    at::Tensor& gradient = parameters_[i].mutable_grad();
    if (compute_ == at::kFloat) {
      // Autograd adds in place to a gradient that is there; were it ever to replace one, the buffer
      // would stay empty unnoticed.
      TESON_CHECK(gradient.defined() && gradient.const_data_ptr() == gradients_[i].const_data_ptr(),
                  layout_.entries[i].name);
    } else if (gradient.defined()) {
      gradients_[i].add_(gradient);
      gradient.reset();
    }
  }
}

}  // namespace teson::engine
