// A loss over many tokens, beside libtorch's autograd, and the memory that it takes.
#include <cstdint>
#include <vector>

#include <ATen/ATen.h>
#include <gtest/gtest.h>

#include "teson/graph/internal/own_products.h"
#include "teson/graph/loops.h"
#include "teson/graph/test_model.h"

namespace teson::graph {
namespace {

constexpr std::int64_t vocabulary = 5000, width = 12, rows = 3, length = 800;
// Of all tokens, in fp32: 48 MB.
constexpr std::int64_t logit_bytes = rows * length * vocabulary * 4;

// The last weight is the head, which may be the embedding, too.
at::Tensor loss(const at::Tensor& tokens, const Weights& w) {
  const at::Tensor x = at::embedding(w.front(), tokens.narrow(1, 0, length).abs());
  const at::Tensor logits = at::linear(at::silu(at::linear(x, w[1])) + x, w.back());
  return at::cross_entropy_loss(logits.view({-1, vocabulary}),
                                tokens.narrow(1, 1, length).reshape({-1}).clamp_min(-1), {},
                                at::Reduction::Sum, /*ignore_index=*/-1);
}

at::Tensor some_tokens() {
  // The negative ones are no targets.
  return at::randint(vocabulary, {rows, length + 1}, at::kLong) *
         (at::randint(4, {rows, length + 1}, at::kLong) - 1).sign();
}

TEST(ChunkLoss, gives_the_same_without_the_logits_of_all_tokens) {
  if (loops() == nullptr) GTEST_SKIP() << "no kernels of our own for this processor";
  at::manual_seed(1);
  const at::Tensor tokens = some_tokens();
  for (const bool tied : {false, true}) {
    std::vector<std::vector<std::int64_t>> shapes = {{vocabulary, width}, {width, width}};
    if (!tied) shapes.push_back({vocabulary, width});
    const Trained trained(
        [tied](const at::Tensor& x, const Weights& w) {
          return loss(x, tied ? Weights{w[0], w[1], w[0]} : w);
        },
        shapes);
    const Graph graph = expect_right(trained, tokens);
    const auto executor = Executor::create(Graph(graph), trained.flat.const_data_ptr()).value();
    EXPECT_LT(executor->bytes(), logit_bytes);

    // As for evaluation.
    auto forward = capture(
        trained.parameters, tokens,
        [&](const at::Tensor& x) { return trained.model(x, trained.weights); }, false);
    ASSERT_TRUE(forward) << forward.error().message;
    ASSERT_TRUE(run_passes(*forward));
    const auto evaluation =
        Executor::create(std::move(*forward), trained.flat.const_data_ptr()).value();
    EXPECT_LT(evaluation->bytes(), logit_bytes);
    const float found = evaluation->run(tokens.const_data_ptr(), nullptr).value();
    EXPECT_EQ(found, run(trained, graph, tokens).back());
  }
}

// Whole chunks are then without a target, and one in part.
TEST(ChunkLoss, sorts_out_tokens_without_a_target) {
  if (loops() == nullptr) GTEST_SKIP() << "no kernels of our own for this processor";
  at::manual_seed(1);
  const Trained trained(loss, {{vocabulary, width}, {width, width}, {vocabulary, width}});
  for (const double share : {0.0, 0.002, 0.4}) {
    const at::Tensor tokens = at::randint(1, vocabulary, {rows, length + 1}, at::kLong);
    const Graph graph =
        expect_right(trained, tokens.where(at::rand(tokens.sizes()) < share, -tokens));
    EXPECT_NE(to_string(graph).find("sort_tokens"), std::string::npos);
  }
}

TEST(ChunkLoss, skips_those_tokens_with_the_products_of_libtorch_too) {
  if (loops() == nullptr) GTEST_SKIP() << "no kernels of our own for this processor";
  at::manual_seed(1);
  const Trained trained(loss, {{vocabulary, width}, {width, width}, {vocabulary, width}});
  const at::Tensor tokens = some_tokens();
  const auto pass = [&](const at::Tensor& x) { return loss(x, trained.weights); };
  Graph graph = capture(trained.parameters, tokens, pass, true).value();
  const at::Tensor expected = at::tensor(run(trained, graph, tokens));
  ASSERT_TRUE(run_passes(graph, {"products"}));
  EXPECT_TRUE(put_in_products(graph, nullptr));
  EXPECT_TRUE(at::tensor(run(trained, graph, tokens)).allclose(expected, 1e-4, 1e-4));
}

TEST(ChunkLoss, keeps_the_logits_of_ignored_tokens_for_another_reader) {
  at::manual_seed(1);
  const Model model = [](const at::Tensor& targets, const Weights& w) {
    const at::Tensor logits = at::linear(at::embedding(w[0], targets.abs()), w[1]);
    return at::cross_entropy_loss(logits, targets.clamp_min(-1), {}, at::Reduction::Sum, -1) +
           logits.mm(w[2]).square().sum();
  };
  const Trained trained(model, {{vocabulary, width}, {vocabulary, width}, {vocabulary, width}});
  const at::Tensor targets = some_tokens().flatten();
  const auto pass = [&](const at::Tensor& x) { return model(x, trained.weights); };
  Graph graph = capture(trained.parameters, targets, pass, false).value();
  const auto passed = run_passes(graph);
  ASSERT_TRUE(passed) << passed.error().message;
  const auto executor = Executor::create(std::move(graph), trained.flat.const_data_ptr()).value();
  const auto expected = pass(targets).item<float>();
  EXPECT_NEAR(executor->run(targets.const_data_ptr(), nullptr).value(), expected, 1e-4 * expected);
}

TEST(ChunkLoss, a_target_that_is_no_class_is_refused_with_and_without_chunks) {
  for (const std::int64_t classes : {vocabulary, std::int64_t{16}}) {
    const Trained trained(
        [classes](const at::Tensor& targets, const Weights& w) {
          const at::Tensor x = at::embedding(w[0], targets.clamp(0, classes - 1));
          return at::cross_entropy_loss(at::linear(x, w[1]).flatten(0, 1), targets.flatten(), {},
                                        at::Reduction::Sum);
        },
        {{classes, width}, {classes, width}});
    const at::Tensor targets = at::zeros({rows, length}, at::kLong);
    Graph graph = trained.captured(targets).value();
    ASSERT_TRUE(run_passes(graph));
    const auto executor = Executor::create(std::move(graph), trained.flat.const_data_ptr()).value();
    const at::Tensor gradient = at::zeros_like(trained.flat);
    for (const std::int64_t target : {-100L, -1L, classes, classes - 1}) {
      targets[1][7] = target;
      const auto found =
          executor->run(targets.const_data_ptr(), gradient.mutable_data_ptr<float>());
      EXPECT_EQ(found.has_value(), target == -100 || target == classes - 1) << target;
    }
  }
}

TEST(ChunkLoss, takes_any_scale_that_is_known_before_the_loss) {
  if (loops() == nullptr) GTEST_SKIP() << "no kernels of our own for this processor";
  at::manual_seed(1);
  const at::Tensor tokens = some_tokens();
  for (const bool is_known : {true, false}) {
    const Trained trained(
        [is_known](const at::Tensor& x, const Weights& w) {
          const at::Tensor sum = loss(x, w);
          const at::Tensor mean = sum / (x.narrow(1, 1, length) >= 0).sum();
          return mean * (is_known ? (x > 5).sum() : mean.detach());
        },
        {{vocabulary, width}, {width, width}, {vocabulary, width}});
    const auto executor =
        Executor::create(expect_right(trained, tokens), trained.flat.const_data_ptr()).value();
    EXPECT_EQ(executor->bytes() < logit_bytes, is_known);
  }
}

}  // namespace
}  // namespace teson::graph
