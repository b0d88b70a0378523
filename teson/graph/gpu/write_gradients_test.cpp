#include "teson/graph/gpu/write_gradients.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/graph/collectives.h"
#include "teson/graph/dry_run.h"
#include "teson/graph/gpu/save_in_shard.h"
#include "teson/graph/test_model.h"

namespace teson::graph::gpu {
namespace {

// The third matrix is used twice.
Trained tiny_language_model(std::int64_t words, std::int64_t width) {
  const Model model = [](const at::Tensor& tokens, const Weights& weights) {
    at::Tensor x = at::embedding(weights[0], tokens, /*padding_idx=*/3);
    for (const std::size_t layer : {1U, 2U, 2U})
      x = at::linear(x, weights[layer]).tanh();
    const at::Tensor logits = at::linear(x, weights[3]);
    return at::cross_entropy_loss(logits.to(at::promote_types(x.scalar_type(), at::kFloat)), tokens,
                                  {}, at::Reduction::Sum);
  };
  return {model, {{words, width}, {width, width}, {width, width}, {words, width}}, at::kBFloat16};
}

Graph with_written_gradients(const Trained& trained, const at::Tensor& tokens, bool is_fused,
                             bool is_only_pass = true) {
  Graph graph = trained.captured(tokens).value();
  graph.target = Target::gpu;
  using Names = std::vector<std::string>;
  EXPECT_TRUE(run_passes(graph, is_fused ? Names() : Names{"gradients", "fuse"}));
  write_gradients(graph, is_only_pass);
  return graph;
}

std::vector<std::int64_t> a_bucket_each(const Trained& trained) {
  std::vector<std::int64_t> cuts{0};
  for (const at::Tensor& weight : trained.weights)
    cuts.push_back(cuts.back() + weight.numel());
  return cuts;
}

// On one rank, FSDP2's gradients are those of autograd in bf16.
TEST(WriteGradients, are_as_close_to_float64_as_autograds_in_bf16) {
  at::manual_seed(1);
  const Trained trained = tiny_language_model(100, 36);
  const at::Tensor tokens = at::randint(100, {200}, at::kLong);
  const Reference exact(trained, tokens, at::kDouble), eager(trained, tokens, at::kBFloat16);
  for (const bool is_fused : {false, true}) {
    const at::Tensor all =
        at::tensor(run(trained, with_written_gradients(trained, tokens, is_fused), tokens));
    for (std::size_t i = 0; i < exact.weights.size(); ++i) {
      const at::Tensor expected = exact.weights[i].grad();
      const at::Tensor found = all.narrow(0, trained.parameters[i].position, expected.numel());
      EXPECT_LE(error_of(found.view_as(expected), expected),
                1.02 * error_of(eager.weights[i].grad(), expected))
          << i;
    }
  }
}

TEST(WriteGradients, only_a_single_term_is_bf16) {
  const Trained trained = tiny_language_model(2048, 1056);
  const auto types = [&](std::int64_t tokens, bool is_fused, bool is_only_pass) {
    Graph graph =
        with_written_gradients(trained, at::zeros({tokens}, at::kLong), is_fused, is_only_pass);
    return narrow_gradients(graph, a_bucket_each(trained));
  };
  constexpr auto bf16 = at::kBFloat16, fp32 = at::kFloat;
  for (const bool is_fused : {false, true}) {
    // Both losses have two chunks.
    EXPECT_THAT(types(2 * 1056, is_fused, true), testing::ElementsAre(bf16, bf16, fp32, bf16));
    EXPECT_THAT(types(2 * 1056 + 1, is_fused, true), testing::ElementsAre(bf16, bf16, fp32, fp32));
  }
  EXPECT_THAT(types(8, true, false), testing::ElementsAre(bf16, fp32, fp32, fp32));
}

// The observer destroys each piece of the shard when its reduce-scatter begins.
TEST(SaveInShard, keeps_activations_only_where_no_reduce_scatter_has_written) {
  const Trained trained = tiny_language_model(64, 32);
  const at::Tensor tokens = at::arange(48);
  Graph graph = with_written_gradients(trained, tokens, /*is_fused=*/false);
  std::vector<float> expected = run(trained, graph, tokens);
  expected.pop_back();
  const Sharding sharding{.cuts = a_bucket_each(trained),
                          .shard_cuts = {0, 1024, 1536, 2048, 3072}};
  insert_collectives(graph, sharding);
  const std::int64_t before = dry_run(graph).arena_bytes;
  EXPECT_GE(save_in_shard(graph, sharding), 2 * 48 * 32 * 2);
  EXPECT_LT(dry_run(graph).arena_bytes, before);
  std::vector<float> shard(3072), found(expected.size());
  const auto executor = Executor::create(graph, trained.flat.const_data_ptr()).value();
  executor->bind_saved(std::as_writable_bytes(std::span(shard)));
  ASSERT_TRUE(executor->run(tokens.const_data_ptr(), found.data(), [&](const Node& node) {
    if (const auto& step = node.collective; step && step->kind == Collective::Kind::reduce_scatter)
      std::fill(shard.begin() + step->begin / 2, shard.begin() + step->end / 2, NAN);
    return Result<void>();
  }));
  EXPECT_EQ(found, expected);
}

}  // namespace
}  // namespace teson::graph::gpu
