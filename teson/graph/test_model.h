#pragma once

#include <cmath>
#include <cstdint>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include <ATen/ATen.h>
#include <gtest/gtest.h>

#include "teson/graph/capture.h"
#include "teson/graph/executor.h"
#include "teson/graph/internal/own_products.h"
#include "teson/graph/passes.h"

namespace teson::graph {

using Weights = std::vector<at::Tensor>;
using Model = std::function<at::Tensor(const at::Tensor& input, const Weights& weights)>;

/// A model with its weights in one flat array.
struct Trained {
  Trained(Model of, const std::vector<std::vector<std::int64_t>>& shapes,
          at::ScalarType dtype = at::kFloat)
      : model(std::move(of)) {
    std::int64_t end = 0;
    for (const auto& shape : shapes) {
      weights.push_back(
          (at::randn(shape) / std::sqrt(static_cast<double>(shape.back()))).to(dtype));
      parameters.push_back({"w" + std::to_string(weights.size() - 1), weights.back(), end});
      end += (weights.back().numel() + 15) / 16 * 16;
    }
    flat = at::zeros({end}, dtype);
    for (const Parameter& parameter : parameters) {
      const at::Tensor place = flat.narrow(0, parameter.position, parameter.tensor.numel())
                                   .view(parameter.tensor.sizes());
      place.copy_(parameter.tensor);
      parameter.tensor.set_data(place);
      parameter.tensor.set_requires_grad(true);
    }
  }

  Result<Graph> captured(const at::Tensor& input) const {
    return capture(
        parameters, input, [this](const at::Tensor& x) { return model(x, weights); }, true);
  }

  Model model;
  Weights weights;
  std::vector<Parameter> parameters;
  at::Tensor flat;
};

/// The gradient of a run in memory that begins as NaN; the loss is its last element.
inline std::vector<float> run(const Trained& trained, const Graph& graph, const at::Tensor& input) {
  std::vector<float> gradient(static_cast<std::size_t>(trained.flat.numel()));
  const auto executor =
      Executor::create(Graph(graph), trained.flat.const_data_ptr(), {.fill_free_memory = true});
  EXPECT_TRUE(executor) << executor.error().message;
  if (!executor) return gradient;
  const auto loss = (*executor)->run(input.const_data_ptr(), gradient.data());
  EXPECT_TRUE(loss) << loss.error().message;
  gradient.push_back(loss.value_or(NAN));
  return gradient;
}

/// Loss and gradients of the model by autograd, with numbers of one type.
struct Reference {
  Reference(const Trained& trained, const at::Tensor& input, at::ScalarType dtype) {
    for (const at::Tensor& weight : trained.weights)
      weights.push_back(weight.detach().to(dtype).set_requires_grad(true));
    loss = trained.model(input.is_floating_point() ? input.to(dtype) : input, weights);
    loss.backward();
  }
  Weights weights;
  at::Tensor loss;
};

inline double error_of(const at::Tensor& found, const at::Tensor& exact) {
  return ((found.to(at::kDouble) - exact).norm() / (exact.norm() + 1e-6)).item<double>();
}

/// Loss and gradients are about as near to those in float64 as libtorch's are in the same type.
/// Returns the graph.
inline Graph expect_right(const Trained& trained, const at::Tensor& input,
                          Target target = Target::cpu, double error_floor = 1e-5) {
  auto graph = trained.captured(input);
  EXPECT_TRUE(graph) << graph.error().message;
  if (!graph) return {};
  graph->target = target;
  const auto passed = run_passes(*graph);
  EXPECT_TRUE(passed) << passed.error().message << "\n" << to_string(*graph);
  if (!passed) return {};
  std::vector<float> found = run(trained, *graph, input);
  const at::ScalarType dtype = trained.flat.scalar_type();
  const Reference exact(trained, input, at::kDouble), eager(trained, input, dtype);
  EXPECT_NEAR(found.back(), exact.loss.item<double>(),
              (dtype == at::kFloat ? 1e-5 : 1e-2) * std::abs(exact.loss.item<double>()) + 1e-4);
  // Beside the roundings of bf16 those of sums do not count.
  const double factor = dtype == at::kFloat ? 10 : 1.5;
  for (std::size_t i = 0; i < trained.weights.size(); ++i) {
    const at::Tensor& expected = exact.weights[i].grad();
    if (!expected.defined()) continue;
    const at::Tensor gradient =
        at::from_blob(found.data() + trained.parameters[i].position, expected.sizes());
    EXPECT_LT(error_of(gradient, expected),
              error_floor + factor * error_of(eager.weights[i].grad(), expected))
        << "w" << i << "\n"
        << to_string(*graph);
  }
  return std::move(*graph);
}

}  // namespace teson::graph
