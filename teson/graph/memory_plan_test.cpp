#include "teson/graph/memory_plan.h"

#include <random>

#include <gtest/gtest.h>

namespace teson::graph {
namespace {

MemoryPlan packed(Target target, const std::vector<std::int64_t>& sizes,
                  const std::vector<Lifetime>& lives) {
  Graph graph;
  graph.target = target;
  graph.nodes.resize(64);
  for (const std::int64_t bytes : sizes)
    graph.add_value({bytes}, at::kByte);
  return plan_memory(graph, lives, std::vector(sizes.size(), true));
}

// In program order, the third storage is too large for the hole that the first one leaves.
TEST(ArenaPacking, leaves_no_hole_that_looking_ahead_avoids) {
  EXPECT_EQ(packed(Target::gpu, {1024, 256, 2048}, {{0, 1}, {1, 2}, {2, 3}}).bytes, 256 + 2048);
}

TEST(ArenaPacking, storages_that_live_together_never_overlap) {
  for (unsigned seed = 0; seed < 50; ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937 random(seed);
    const auto below = [&](unsigned end) { return static_cast<std::int32_t>(random() % end); };
    std::vector<std::int64_t> sizes;
    std::vector<Lifetime> lives;
    for (int i = 0; i < 60; ++i) {
      const std::int32_t first = below(48);
      lives.push_back({first, first + below(16)});
      sizes.push_back(gpu_alignment * (1 + below(40)));
    }
    const auto [offsets, bytes] = packed(Target::gpu, sizes, lives);
    EXPECT_LE(bytes, packed(Target::cpu, sizes, lives).bytes);
    for (std::size_t a = 0; a < sizes.size(); ++a) {
      ASSERT_TRUE(offsets[a] % gpu_alignment == 0 && offsets[a] + sizes[a] <= bytes);
      for (std::size_t b = 0; b < a; ++b) {
        if (lives[a].last < lives[b].first || lives[b].last < lives[a].first) continue;
        ASSERT_TRUE(offsets[a] + sizes[a] <= offsets[b] || offsets[b] + sizes[b] <= offsets[a]);
      }
    }
  }
}

}  // namespace
}  // namespace teson::graph
