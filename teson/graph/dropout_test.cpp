#include <algorithm>

#include <ATen/ATen.h>
#include <gtest/gtest.h>

#include "teson/graph/test_model.h"

namespace teson::graph {
namespace {

// The sizes end inside the generator's state, at its end, and after several renewals.
TEST(Dropout, draws_libtorchs_masks_and_leaves_its_generator_in_the_same_state) {
  for (const std::int64_t size : {5, 312, 7001}) {
    const Model model = [](const at::Tensor& x, const Weights& w) {
      const at::Tensor kept = x.new_empty(x.sizes(), at::kBool).bernoulli_(0.3);
      return (at::dropout(w[0], 0.5, true) * kept + x * at::rand({1})).sum();
    };
    const Trained trained(model, {{size}});
    const at::Tensor x = at::ones({size});
    Graph graph = trained.captured(x).value();
    ASSERT_TRUE(run_passes(graph));
    const auto is_ours = [](const Node& node) { return node.name() == "dropout_mask"; };
    EXPECT_EQ(std::ranges::count_if(graph.nodes, is_ours), 2) << to_string(graph);

    at::manual_seed(4);
    std::vector<float> found = run(trained, graph, x);
    const at::Tensor next = at::rand({700});
    at::manual_seed(4);
    const Reference eager(trained, x, at::kFloat);
    EXPECT_TRUE(at::from_blob(found.data(), {size}).equal(eager.weights[0].grad())) << size;
    EXPECT_TRUE(at::rand({700}).equal(next)) << size;
  }
}

}  // namespace
}  // namespace teson::graph
