#include "teson/graph/collectives.h"

#include <fmt/format.h>
#include <gtest/gtest.h>

#include "teson/graph/dry_run.h"
#include "teson/graph/test_model.h"

namespace teson::graph {
namespace {

// A chain of linear layers, each a bucket. The last bucket is not used.
Graph sharded_chain(std::size_t layers, bool transient, std::optional<std::int64_t> prefetch = {},
                    const std::vector<std::string>& without = {"gradients"}) {
  const Model chain = [](const at::Tensor& input, const Weights& weights) {
    at::Tensor x = input;
    for (std::size_t i = 0; i + 1 < weights.size(); ++i)
      x = x.mm(weights[i]);
    return x.sum();
  };
  const Trained trained(chain, std::vector(layers + 1, std::vector<std::int64_t>{128, 128}));
  Graph graph = trained.captured(at::zeros({1, 128})).value();
  graph.target = Target::gpu;
  EXPECT_TRUE(run_passes(graph, without));
  Sharding sharding{.cuts = {0},
                    .transient_weights = transient,
                    .transient_gradients = transient,
                    .prefetch = prefetch};
  while (sharding.cuts.back() < trained.flat.numel())
    sharding.cuts.push_back(sharding.cuts.back() + 128 * 128);
  insert_collectives(graph, sharding);
  return graph;
}

// G and S start a gather and a scatter, g and s await them, r reshards, z zeroes, * is a GEMM.
std::string schedule_of(const Graph& graph) {
  std::string text;
  for (const Node& node : graph.nodes) {
    if (node.name() == "aten::mm" || node.name() == "aten::addmm_") text += "* ";
    if (const auto& step = node.collective)
      text += fmt::format("{}{} ", "GgrzSs"[static_cast<int>(step->kind)], step->bucket);
  }
  return text;
}

TEST(Collectives, overlap_the_gemms_of_neighbouring_buckets) {
  EXPECT_EQ(schedule_of(sharded_chain(3, true)),
            "G0 g0 G1 * r0 g1 G2 * r1 g2 G1 * "
            "* * r2 z2 S2 * g1 * r1 z1 S1 * s2 z0 S0 s1 z3 S3 s0 s3 ");
}

TEST(Collectives, zero_a_gradient_before_the_gemm_that_adds_to_it) {
  EXPECT_EQ(schedule_of(sharded_chain(3, true, {}, {})),
            "G0 g0 G1 * r0 g1 G2 * r1 g2 G1 * "
            "z2 * S2 * r2 z1 * S1 g1 * r1 s2 z0 * S0 s1 z3 S3 s0 s3 ");
}

TEST(Collectives, are_awaited_at_once_without_prefetch) {
  EXPECT_EQ(schedule_of(sharded_chain(3, true, 0)),
            "G0 g0 * r0 G1 g1 * r1 G2 g2 * "
            "* * r2 z2 S2 s2 * G1 g1 * r1 z1 S1 s1 * z0 S0 s0 z3 S3 s3 ");
}

TEST(Collectives, run_further_ahead_with_a_larger_window) {
  EXPECT_EQ(schedule_of(sharded_chain(3, true, 2 * 128 * 128)),
            "G0 g0 G1 G2 * r0 g1 G1 * r1 g2 * "
            "* * r2 z2 S2 * g1 * r1 z1 S1 * z0 S0 s2 z3 S3 s1 s0 s3 ");
}

TEST(Collectives, gather_resident_weights_once) {
  EXPECT_EQ(schedule_of(sharded_chain(3, false)),
            "G0 g0 G1 * g1 G2 * g2 * * * S2 * * S1 * S0 S3 s2 s1 s0 s3 ");
}

TEST(Collectives, hold_a_few_buckets_however_deep_the_model_is) {
  constexpr std::int64_t bucket_bytes = 128 * 128 * 4;
  EXPECT_LT(dry_run(sharded_chain(40, true)).bytes(), 8 * bucket_bytes);
}

// Three GEMMs forward and five backward, as the input needs no gradient. Four buckets are zeroed.
TEST(Collectives, count_in_the_dry_run_only_where_they_zero) {
  const Graph graph = sharded_chain(3, true);
  const plan::PassWork work = dry_run(graph).work;
  EXPECT_EQ(work.matmul_flops, 8 * 2 * 128 * 128);
  // Adding to a gradient reads two matrices and writes one. The loss has a few vectors.
  constexpr std::int64_t matrices = (4 + 3 * 3) * 128 * 128 * 4;
  EXPECT_GE(work.pointwise_bytes, matrices);
  EXPECT_LT(work.pointwise_bytes, matrices + 4096);
  // GEMMs that add to gradients themselves leave only the zeroing.
  const plan::PassWork fused = dry_run(sharded_chain(3, true, {}, {})).work;
  EXPECT_EQ(fused.matmul_flops, work.matmul_flops);
  EXPECT_EQ(work.pointwise_bytes - fused.pointwise_bytes, 3 * 3 * 128 * 128 * 4);
}

}  // namespace
}  // namespace teson::graph
