// Passes that put in kernels of our own, on captured models beside libtorch's autograd.
#include <map>
#include <string>
#include <vector>

#include <ATen/ATen.h>
#include <ATen/Parallel.h>
#include <gtest/gtest.h>

#include "teson/base/random.h"
#include "teson/graph/loops.h"
#include "teson/graph/test_model.h"

namespace teson::graph {
namespace {

at::Tensor norm(const at::Tensor& x, const at::Tensor& weight) {
  const at::Tensor length = at::linalg_vector_norm(x, 2, {-1}, true);
  return x * at::rsqrt(length.square() / static_cast<double>(x.size(-1)) + 1e-5) * weight;
}

// One block as a Llama has it, and the loss; sizes that no vector divides.
constexpr std::int64_t vocabulary = 37, width = 24, heads = 4, kv_heads = 2, size = 6, inner = 21;

at::Tensor block_loss(const at::Tensor& tokens, const Weights& w, const at::Tensor& angle) {
  const std::int64_t batch = tokens.size(0), length = tokens.size(1) - 1;
  const at::ScalarType dtype = w[0].scalar_type();
  const at::Tensor cosine = angle.cos().to(dtype), sine = angle.sin().to(dtype);
  const auto rotate = [&](const at::Tensor& x) {
    return at::addcmul(x * cosine, x.roll(size / 2, -1), sine);
  };
  const auto split = [&](const at::Tensor& x, std::int64_t count) {
    return x.view({batch, length, count, size});
  };
  at::Tensor x = at::embedding(w[0], tokens.narrow(1, 0, length));
  const at::Tensor h = norm(x, w[1]);
  const at::Tensor mixed = at::scaled_dot_product_attention(
      rotate(split(at::linear(h, w[2]), heads)).transpose(1, 2),
      rotate(split(at::linear(h, w[3]), kv_heads)).transpose(1, 2),
      split(at::linear(h, w[4]), kv_heads).transpose(1, 2), {}, 0.0, true, {}, true);
  x = x + at::linear(mixed.transpose(1, 2).reshape({batch, length, width}), w[5]);
  const at::Tensor g = norm(x, w[6]);
  x = x + at::linear(at::silu(at::linear(g, w[7])) * at::linear(g, w[8]), w[9]);
  const at::Tensor logits = at::linear(norm(x, w[10]), w[0]).view({-1, vocabulary});
  return at::cross_entropy_loss(logits.to(c10::promoteTypes(dtype, at::kFloat)),
                                tokens.narrow(1, 1, length).reshape({-1}), {}, at::Reduction::Sum);
}

Trained make_block(at::ScalarType dtype = at::kFloat) {
  const at::Tensor angle = at::arange(17).view({17, 1, 1}) * at::arange(1, size + 1) / 7.0;
  return {
      [angle](const at::Tensor& tokens, const Weights& w) { return block_loss(tokens, w, angle); },
      {{vocabulary, width},
       {width},
       {width, width},
       {kv_heads * size, width},
       {kv_heads * size, width},
       {width, width},
       {width},
       {inner, width},
       {inner, width},
       {width, inner},
       {width}},
      dtype};
}

TEST(Fuse, a_block_is_products_attention_and_regions_and_computes_the_same) {
  at::manual_seed(1);
  const Trained trained = make_block();
  const at::Tensor tokens = at::randint(vocabulary, {3, 18}, at::kLong);
  const Graph graph = expect_right(trained, tokens);
  if (loops() == nullptr) return;
  for (const Node& node : graph.nodes) {
    const std::string name = node.name();
    EXPECT_TRUE(node.kernel || is_view(graph, node) || name == "aten::mm" ||
                name == "aten::addmm_" || name == "aten::embedding" || name == "aten::clone")
        << to_string(graph, node);
  }
}

TEST(Fuse, a_block_for_gpus_computes_the_same_and_adds_products_to_gradients) {
  for (const at::ScalarType dtype : {at::kFloat, at::kBFloat16}) {
    at::manual_seed(1);
    const Trained trained = make_block(dtype);
    const at::Tensor tokens = at::randint(vocabulary, {3, 18}, at::kLong);
    std::map<std::string, int> calls;
    for (const Node& node : expect_right(trained, tokens, Target::gpu).nodes)
      ++calls[node.name()];
    EXPECT_EQ(calls[dtype == at::kFloat ? "aten::addmm_" : "teson::addmm_"], 8);
    EXPECT_EQ(calls["aten::mul.Tensor"], 0);
  }
}

TEST(Fuse, norms_for_gpus_keep_their_statistics_in_fp32) {
  at::manual_seed(1);
  const Model model = [](const at::Tensor& x, const Weights& w) {
    const at::Tensor running = at::ones({24}, x.options());
    at::Tensor y = at::layer_norm(at::linear(x, w[0]), {24}, w[1], w[2]);
    y = at::batch_norm(y, w[2], w[1], running, running, /*training=*/false, 0.1, 1e-5, true);
    y = at::batch_norm(y * x, w[3], w[2], {}, {}, /*training=*/true, 0.1, 1e-5, true) * x;
    return y.to(c10::promoteTypes(y.scalar_type(), at::kFloat)).square().sum({0, 1});
  };
  const Trained trained(model, {{24, 24}, {24}, {24}, {24}}, at::kBFloat16);
  const Graph graph = expect_right(trained, at::randn({40, 24}, at::kBFloat16), Target::gpu);
  int norms = 0;
  for (const Node& node : graph.nodes) {
    if (!node.op || node.name().find("_norm") == std::string::npos) continue;
    ++norms;
    for (const ValueId value : operands_of(node))
      EXPECT_EQ(graph.at(value).dtype, at::kFloat) << to_string(graph, node);
  }
  EXPECT_EQ(norms, 6);
}

// The head's weight is the embedding, too.
TEST(Fuse, a_block_in_bf16_adds_to_fp32_gradients_and_has_our_attention) {
  at::manual_seed(4);
  const Trained trained = make_block(at::kBFloat16);
  const at::Tensor tokens = at::randint(vocabulary, {3, 18}, at::kLong);
  const Graph graph = expect_right(trained, tokens);
  if (loops() == nullptr) return;
  std::map<std::string, int> adding, others;
  for (const Node& node : graph.nodes)
    if (node.kernel) ++(node.adds_to.empty() ? others : adding)[node.name()];
  EXPECT_EQ(adding["embedding_gradient"], 1);
  EXPECT_EQ(others["attention"], 1);
  EXPECT_EQ(others["attention_backward"], 1);
}

TEST(Fuse, only_the_tanh_form_of_gelu_becomes_a_region) {
  for (const Target target : {Target::cpu, Target::gpu}) {
    for (const std::string form : {"tanh", "none"}) {
      at::manual_seed(2);
      const Model model = [&](const at::Tensor& x, const Weights& w) {
        return (at::gelu(at::linear(x, w[0], w[1]), form) * w[2]).sum({0, 1});
      };
      // Rows from nearly 0 to far into both tails.
      const at::Tensor input = at::randn({40, 24}) * at::logspace(-4, 2, 40).unsqueeze(1);
      int left = 0;
      for (const Node& node : expect_right({model, {{37, 24}, {37}, {37}}}, input, target).nodes)
        left += node.name().starts_with("aten::gelu") ? 1 : 0;
      EXPECT_EQ(left == 0, form == "tanh" && (target == Target::gpu || loops() != nullptr));
    }
  }
}

// Three query heads on one head of keys and values, whose work is cut into four parts.
TEST(Fuse, threads_share_a_long_attention_head_without_changing_bits) {
  at::manual_seed(3);
  const Model model = [](const at::Tensor& x, const Weights& w) {
    const auto head = [&](const at::Tensor& weight) {
      return (x.narrow(2, 0, 8) * weight).view({2, 1030, 1, 8}).transpose(1, 2);
    };
    const at::Tensor queries = (x * w[0]).view({2, 1030, 3, 8}).transpose(1, 2);
    return at::scaled_dot_product_attention(queries, head(w[1]), head(w[2]), {}, 0, true, {}, true)
        .transpose(1, 2)
        .reshape({2, 1030, 24})
        .square()
        .sum({0, 1, 2});
  };
  const Trained trained(model, {{24}, {8}, {8}});
  const at::Tensor input = at::randn({2, 1030, 24});
  const Graph graph = expect_right(trained, input);
  const std::vector<float> alone = run(trained, graph, input);
  at::set_num_threads(3);
  EXPECT_EQ(run(trained, graph, input), alone);
  at::set_num_threads(1);
}

// Without products, whose bits MKL lets depend on the number of threads.
TEST(Fuse, bits_do_not_depend_on_the_number_of_threads) {
  at::manual_seed(2);
  const Model model = [](const at::Tensor& x, const Weights& w) {
    const at::Tensor queries = norm(x, w[0]).view({2, 70, 4, 16}).transpose(1, 2);
    const at::Tensor values = (x * w[1]).view({2, 70, 4, 16}).transpose(1, 2);
    const at::Tensor mixed = at::scaled_dot_product_attention(queries, values, values, {}, 0, true);
    return norm(mixed.transpose(1, 2).reshape({2, 70, 64}), w[2]).square().sum({0, 1, 2});
  };
  const Trained trained(model, {{64}, {64}, {64}});
  const at::Tensor input = at::randn({2, 70, 64});
  const Graph graph = expect_right(trained, input);
  const std::vector<float> alone = run(trained, graph, input);
  for (const int threads : {2, 3}) {
    at::set_num_threads(threads);
    EXPECT_EQ(run(trained, graph, input), alone) << threads;
  }
  at::set_num_threads(1);
}

// Models that nobody would write: element-wise operations, sums, products and views in any order.
// They hold the rule by which nodes are put together.
TEST(Fuse, random_models_compute_the_same) {
  for (std::uint64_t seed = 0; seed < 60; ++seed) {
    SCOPED_TRACE(testing::Message() << "seed " << seed);
    at::manual_seed(seed);
    const Model model = [seed](const at::Tensor& input, const Weights& w) {
      CounterRandom random({seed});
      std::vector<at::Tensor> made = {input, at::linear(input, w[0])};
      const auto any = [&] { return made[random.below(made.size())]; };
      for (int i = 0; i < 25; ++i) {
        const at::Tensor a = any(), b = any();
        switch (random.below(11)) {
          case 0:
            made.push_back(a + b);
            break;
          case 1:
            made.push_back(a * b / (b.square() + 1.0));
            break;
          case 2:
            made.push_back(at::silu(a) * w[2]);
            break;
          case 3:
            made.push_back(at::linear(a, w[random.below(2)]));
            break;
          case 4:
            made.push_back(norm(a, w[3]));
            break;
          case 5:
            made.push_back(a.roll(3, -1) * 0.5);
            break;
          case 6:
            made.push_back(
                at::silu(a.view({2, 5, 3, 4}).transpose(1, 2)).transpose(1, 2).reshape({2, 5, 12}));
            break;
          case 7:
            made.push_back(a * at::silu(b.sum({-1}, true)));
            break;
          case 8:
            made.push_back((a.view({10, 12}) + b.view({10, 12})).view({2, 5, 12}));
            break;
          case 9:
            made.push_back(a + b.sum({-1}, true).roll(1, -1).sum({-1}, true));
            break;
          default:
            made.push_back(at::linear(a * w[2], w[1]) + b);
            break;
        }
      }
      at::Tensor last = made.back();
      for (int i = 0; i < 3; ++i)
        last = last + any();
      return (norm(last, w[2]) * w[3]).sum({0, 1, 2});
    };
    const Trained trained(model, {{12, 12}, {12, 12}, {12}, {12}});
    const at::Tensor input = at::randn({2, 5, 12});
    expect_right(trained, input);
    // A gradient of model 42 cancels. Its error is 1.1e-5 in the order of a CPU's sums and
    // 1.3e-5 in that of a GPU's.
    expect_right(trained, input, Target::gpu, seed == 42 ? 2e-5 : 1e-5);
    if (HasFailure()) break;
  }
}

}  // namespace
}  // namespace teson::graph
