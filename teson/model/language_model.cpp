#include "teson/model/language_model.h"

#include <algorithm>
#include <cmath>
#include <exception>
#include <span>
#include <string_view>
#include <utility>

#include <ATen/core/grad_mode.h>
#include <ATen/ops/bitwise_not.h>
#include <ATen/ops/cross_entropy_loss.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/maximum.h>
#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/model/initial_values.h"
#include "teson/model/key_value_cache.h"
#include "teson/model/llama.h"

namespace teson::model {
namespace {

constexpr double weight_deviation = 0.02;

// Projections into the residual stream are drawn smaller, so that its variance does not grow with
// depth (Radford et al., 2019).
double initial_deviation(const job::ModelShape& shape, std::string_view name) {
  const bool residual = name.ends_with("o_proj.weight") || name.ends_with("down_proj.weight");
  return residual ? weight_deviation / std::sqrt(2.0 * static_cast<double>(shape.layers))
                  : weight_deviation;
}

// On whatever device, in whatever type.
void draw_all(const LanguageModel& model) {
  const at::NoGradGuard no_grad;
  const auto& parameters = model.parameters();
  for (std::size_t i = 0; i < parameters.size(); ++i) {
    const at::Tensor& tensor = parameters[i].tensor;
    const at::Tensor values = at::empty(tensor.sizes(), at::TensorOptions().dtype(at::kFloat));
    model.draw(i, 0, {values.mutable_data_ptr<float>(), static_cast<std::size_t>(values.numel())});
    tensor.copy_(values);
  }
}

void check_tokens(const at::Tensor& tokens, std::int64_t length_min, std::int64_t length_max) {
  TESON_CHECK(tokens.scalar_type() == at::kLong);
  TESON_CHECK(tokens.dim() == 2 && tokens.size(0) > 0, tokens.dim());
  TESON_CHECK(tokens.size(1) >= length_min && tokens.size(1) <= length_max, tokens.size(1),
              length_max);
}

}  // namespace

Result<std::unique_ptr<LanguageModel>> LanguageModel::create(const job::ModelShape& shape,
                                                             const ModelOptions& options) {
  TESON_TRY_VOID(job::validate(shape));
  if (options.dtype != at::kFloat && options.dtype != at::kBFloat16 && options.dtype != at::kDouble)
    return fail(ErrorKind::invalid,
                fmt::format("a model cannot be computed in {}; expected float, bfloat16 or double",
                            c10::toString(options.dtype)));
  try {
    auto llama = make_llama(shape, options);
    std::unique_ptr<LanguageModel> model(new LanguageModel(shape, options.seed, std::move(llama)));
    if (options.has_values && !options.device.is_meta()) draw_all(*model);
    return model;
  } catch (const std::exception& error) {
    return fail(ErrorKind::failed,
                fmt::format("building a model of {} parameters in {} on {}: {}",
                            job::parameter_count(shape), c10::toString(options.dtype),
                            options.device.str(), error.what()));
  }
}

LanguageModel::LanguageModel(const job::ModelShape& shape, std::uint64_t seed,
                             std::unique_ptr<Llama> llama)
    : shape_(shape), seed_(seed), llama_(std::move(llama)) {
  for (auto& [name, tensor] : llama_->parameters())
    parameters_.push_back({name, tensor, tensor.dim() >= 2});
}

LanguageModel::~LanguageModel() = default;

void LanguageModel::draw(std::size_t parameter, std::int64_t first, std::span<float> values) const {
  TESON_CHECK(first % initial_block == 0, first);
  const NamedParameter& drawn = parameters_.at(parameter);
  if (drawn.tensor.dim() == 1) {
    std::ranges::fill(values, drawn.name.ends_with(".bias") ? 0.0F : 1.0F);
  } else {
    draw_normal(values, first / initial_block, seed_, hash64(drawn.name),
                initial_deviation(shape_, drawn.name));
  }
}

at::Tensor LanguageModel::loss_sum(const at::Tensor& input) {
  const bool packed = input.dim() == 3;
  const at::Tensor tokens = packed ? input.select(0, 0) : input;
  check_tokens(tokens, 2, shape_.context_length + 1);
  const std::int64_t length = tokens.size(1) - 1;
  const at::Tensor given = tokens.narrow(1, 0, length);
  const at::Tensor inputs = at::maximum(given, at::bitwise_not(given));
  const at::Tensor positions = packed ? input.select(0, 1).narrow(1, 0, length) : at::Tensor();
  const at::Tensor logits = llama_->head(llama_->hidden(inputs, nullptr, positions));
  const at::Tensor targets = tokens.narrow(1, 1, length).reshape({-1}).clamp_min(-1);
  return at::cross_entropy_loss(logits.view({-1, shape_.vocabulary}), targets, {},
                                at::Reduction::Sum, /*ignore_index=*/-1);
}

at::Tensor LanguageModel::logits(const at::Tensor& tokens) {
  check_tokens(tokens, 1, shape_.context_length);
  return llama_->head(llama_->hidden(tokens, nullptr, {}));
}

KeyValueCache LanguageModel::make_cache(std::int64_t positions) const {
  TESON_CHECK(positions > 0 && positions <= shape_.context_length, positions);
  const at::Tensor& weight = parameters_.front().tensor;
  const bool is_double = weight.scalar_type() == at::kDouble;
  const auto options =
      at::TensorOptions(weight.device()).dtype(is_double ? at::kDouble : at::kFloat);
  KeyValueCache cache;
  for (std::int64_t layer = 0; layer < shape_.layers; ++layer) {
    for (auto* part : {&cache.keys, &cache.values})
      part->push_back(at::empty({1, shape_.kv_heads, positions, shape_.head_size()}, options));
  }
  return cache;
}

at::Tensor LanguageModel::read_on(const at::Tensor& tokens, KeyValueCache& cache) const {
  const std::int64_t length = tokens.size(1), room = cache.keys.front().size(2) - cache.length;
  check_tokens(tokens, 1, cache.length == 0 ? room : std::min<std::int64_t>(room, 1));
  const at::NoGradGuard no_gradients;
  return llama_->head(llama_->hidden(tokens, &cache, {}).select(1, length - 1));
}

torch::nn::Module& LanguageModel::module() {
  return llama_->module();
}

}  // namespace teson::model
