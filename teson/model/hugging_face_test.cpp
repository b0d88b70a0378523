#include <cstdlib>
#include <filesystem>
#include <fstream>

#include <ATen/core/Tensor.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/allclose.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/tensor.h>
#include <gtest/gtest.h>
#include <nlohmann/json.hpp>

#include "teson/model/key_value_cache.h"
#include "teson/model/language_model.h"
#include "teson/weights/model_source.h"

// Models of tests/models, or of $TESON_MODELS, which transformers has made and computed with
// (tests/models/make.py).
namespace teson::model {
namespace {

using Json = nlohmann::json;

std::filesystem::path models() {
  const char* others = std::getenv("TESON_MODELS");
  return others != nullptr ? std::filesystem::path(others)
                           : std::filesystem::path(TESON_SOURCE_DIR) / "tests/models";
}

class HuggingFace : public testing::TestWithParam<const char*> {};

at::Tensor tensor_of(const Json& rows, at::ScalarType type) {
  std::vector<at::Tensor> stacked;
  for (const Json& row : rows)
    stacked.push_back(at::tensor(row.get<std::vector<double>>(), at::kDouble));
  return at::stack(stacked).to(type);
}

void fill(LanguageModel& model, const weights::ModelSource& source) {
  const at::NoGradGuard no_gradients;
  weights::ParametersByName parameters(source);
  for (const NamedParameter& parameter : model.parameters()) {
    const auto count = static_cast<std::size_t>(parameter.tensor.numel());
    const auto read = parameters.read(parameter.name, parameter.tensor.sizes(),
                                      {parameter.tensor.mutable_data_ptr<float>(), count});
    ASSERT_TRUE(read) << read.error().message;
  }
  ASSERT_TRUE(parameters.finish());
}

TEST_P(HuggingFace, gives_the_logits_the_loss_and_the_gradients_of_transformers) {
  const auto folder = models() / GetParam();
  const auto source = weights::ModelSource::open(folder);
  ASSERT_TRUE(source) << source.error().message;
  auto model = LanguageModel::create((*source)->shape().value());
  ASSERT_TRUE(model) << model.error().message;
  ASSERT_NO_FATAL_FAILURE(fill(**model, **source));

  const Json expected = Json::parse(std::ifstream(folder / "expected.json"));
  const at::Tensor tokens = tensor_of(expected["tokens"], at::kLong);
  const at::Tensor logits = (*model)->logits(tokens.narrow(1, 0, tokens.size(1) - 1)).select(1, -1);
  EXPECT_TRUE(at::allclose(logits, tensor_of(expected["last_logits"], at::kFloat), 1e-5, 1e-5))
      << logits;
  // Again, half of each row at once and the rest token by token.
  for (std::int64_t row = 0; row < tokens.size(0); ++row) {
    const at::Tensor text = tokens.narrow(0, row, 1);
    const std::int64_t length = tokens.size(1) - 1, half = length / 2;
    KeyValueCache cache = (*model)->make_cache(length);
    at::Tensor next = (*model)->read_on(text.narrow(1, 0, half), cache);
    for (std::int64_t at = half; at < length; ++at)
      next = (*model)->read_on(text.narrow(1, at, 1), cache);
    EXPECT_TRUE(at::allclose(next[0], logits[row], 1e-5, 1e-5)) << next;
  }
  const at::Tensor loss = (*model)->loss_sum(tokens);
  EXPECT_NEAR(loss.item<double>(), expected["loss_sum"].get<double>(), 1e-3);
  loss.backward();
  for (const NamedParameter& parameter : (*model)->parameters()) {
    const at::Tensor& gradient = parameter.tensor.grad();
    const Json& wanted = expected["gradients"][parameter.name];
    const double norm = wanted[0];
    EXPECT_NEAR(gradient.norm().item<double>(), norm, 1e-5 * (norm + 1)) << parameter.name;
    EXPECT_NEAR(gradient.sum().item<double>(), wanted[1].get<double>(), 1e-4 * (norm + 1))
        << parameter.name;
  }
}

INSTANTIATE_TEST_SUITE_P(Models, HuggingFace,
                         testing::Values("llama", "mistral", "window", "qwen2", "qwen3"),
                         [](const auto& model) { return std::string(model.param); });

}  // namespace
}  // namespace teson::model
