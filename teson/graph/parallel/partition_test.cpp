#include "teson/graph/parallel/partition.h"

#include <barrier>
#include <thread>

#include <ATen/CPUGeneratorImpl.h>

#include "teson/graph/parallel/mesh_operators.h"
#include "teson/graph/parallel/stages.h"
#include "teson/graph/test_model.h"

namespace teson::graph {
namespace {

using Splits = std::map<std::string, ParameterSplit>;

// Each rank's graph, run by a thread. Collectives copy between the threads.
class Ranks {
 public:
  Ranks(const Trained& trained, const at::Tensor& input, Axis axis, int parts, const Splits& splits)
      : trained_(trained),
        splits_(splits),
        offered_(static_cast<std::size_t>(parts)),
        barrier_(parts) {
    const Graph whole = trained.captured(input).value();
    for (int rank = 0; rank < parts; ++rank) {
      auto graph = partition(whole, {axis, parts, rank}, splits);
      if (!graph) throw std::runtime_error(graph.error().message);
      graphs.push_back(std::move(*graph));
      EXPECT_TRUE(run_passes(graphs.back()));
      gradients_.push_back(at::zeros_like(trained.flat));
    }
    losses.resize(graphs.size());
    std::vector<std::jthread> threads;
    for (std::size_t rank = 0; rank < graphs.size(); ++rank)
      threads.emplace_back([this, rank, &input] { run_rank(rank, input); });
  }

  at::Tensor gradient(std::size_t weight) const {
    const Parameter& parameter = trained_.parameters[weight];
    std::vector<at::Tensor> parts;
    for (const at::Tensor& flat : gradients_)
      parts.push_back(in(flat, parameter));
    return splits_.empty() ? at::stack(parts).sum(0)
                           : at::cat(parts, splits_.at(parameter.name).dimension);
  }

  /// The elements that the first rank receives in each collective of a kind.
  std::vector<std::int64_t> sizes_of(const std::string& name) const {
    std::vector<std::int64_t> sizes;
    for (const Node& node : graphs.front().nodes)
      if (node.name() == name) sizes.push_back(graphs.front().at(node.results[0]).elements());
    return sizes;
  }

  std::vector<Graph> graphs;
  std::vector<float> losses;

 private:
  at::Tensor slice(const Parameter& parameter, std::size_t rank) const {
    const at::Tensor whole = parameter.tensor.detach();
    if (splits_.empty()) return whole;
    return whole.chunk(std::ssize(offered_), splits_.at(parameter.name).dimension)[rank];
  }
  at::Tensor in(const at::Tensor& flat, const Parameter& parameter) const {
    const at::Tensor like = slice(parameter, 0);
    return flat.narrow(0, parameter.position, like.numel()).view(like.sizes());
  }

  void run_rank(std::size_t rank, const at::Tensor& input) {
    const at::Tensor weights = at::zeros_like(trained_.flat);
    for (const Parameter& parameter : trained_.parameters)
      in(weights, parameter).copy_(slice(parameter, rank));
    ExecutorOptions options{.fill_free_memory = true};
    options.communicate = [&](const Node&, const at::Tensor& own, const at::Tensor& result) {
      offered_[rank] = own;
      barrier_.arrive_and_wait();
      for (std::size_t peer = 0; peer < offered_.size(); ++peer) {
        result[static_cast<std::int64_t>(peer)].copy_(
            own.dim() < result.dim() ? offered_[peer]
                                     : offered_[peer][static_cast<std::int64_t>(rank)]);
      }
      barrier_.arrive_and_wait();
      return Result<void>();
    };
    const auto executor = Executor::create(graphs[rank], weights.const_data_ptr(), options).value();
    losses[rank] =
        executor->run(input.const_data_ptr(), gradients_[rank].mutable_data_ptr<float>()).value();
  }

  const Trained& trained_;
  Splits splits_;
  std::vector<at::Tensor> offered_, gradients_;
  std::barrier<> barrier_;
};

void expect_autograd(const Trained& trained, const at::Tensor& input, const Ranks& ranks) {
  const Reference exact(trained, input, at::kDouble);
  for (const float loss : ranks.losses) {
    EXPECT_EQ(loss, ranks.losses.front());
    EXPECT_LT(error_of(at::scalar_tensor(loss), exact.loss), 1e-6);
  }
  for (std::size_t i = 0; i < trained.weights.size(); ++i)
    EXPECT_LT(error_of(ranks.gradient(i), exact.weights[i].grad()), 1e-5) << "w" << i;
}

constexpr std::int64_t vocabulary = 36, width = 24, heads = 6;

at::Tensor token_loss(const at::Tensor& logits, const at::Tensor& tokens) {
  // Token 3 is no target.
  return at::cross_entropy_loss(logits.flatten(0, 1), tokens.roll(1, 1).flatten(), {},
                                at::Reduction::Sum, /*ignore_index=*/3);
}

// One block in the manner of GPT-2, with a tied head and a padding token.
Trained transformer() {
  at::manual_seed(1);
  const auto model = [](const at::Tensor& tokens, const Weights& w) {
    at::Tensor x = at::embedding(w[0], tokens, /*padding_idx=*/20);
    const at::Tensor normed = at::layer_norm(x, {width}, w[1], w[2]);
    const auto head = [&](const at::Tensor& weight) {
      return at::linear(normed, weight).unflatten(2, {-1, width / heads}).transpose(1, 2);
    };
    const at::Tensor mixed =
        at::scaled_dot_product_attention(head(w[3]), head(w[4]), head(w[5]), {}, 0, true);
    x = x + at::linear(mixed.transpose(1, 2).flatten(2), w[6]);
    x = x + at::linear(at::gelu(at::linear(at::layer_norm(x, {width}), w[7], w[8])), w[9], w[10]);
    return token_loss(at::linear(at::layer_norm(x, {width}), w[0]), tokens);
  };
  const std::vector<std::int64_t> square{width, width};
  return {model,
          {{vocabulary, width},
           {width},
           {width},
           square,
           square,
           square,
           square,
           {2 * width, width},
           {2 * width},
           {width, 2 * width},
           {width}}};
}

Splits megatron() {
  const ParameterSplit gathered{0, false}, column{0, true}, row{1, true};
  return {{"w0", column}, {"w1", gathered}, {"w2", gathered}, {"w3", column},
          {"w4", column}, {"w5", column},   {"w6", row},      {"w7", column},
          {"w8", column}, {"w9", row},      {"w10", gathered}};
}

TEST(Partition, tensor_parallel_ranks_have_the_gradients_of_autograd) {
  const Trained trained = transformer();
  // The rows of these are split by sequence, by position, and not at all.
  for (const auto& sizes : {std::vector<std::int64_t>{6, 5}, {1, 12}, {5, 6}, {5, 7}}) {
    for (const int parts : {2, 3}) {
      const at::Tensor tokens = at::randint(vocabulary, sizes, at::kLong);
      expect_autograd(trained, tokens, Ranks(trained, tokens, Axis::tensor, parts, megatron()));
    }
  }
}

TEST(Partition, any_plan_gives_the_same_gradients) {
  const Trained trained = transformer();
  const at::Tensor tokens = at::randint(vocabulary, {2, 6}, at::kLong);
  for (int seed = 0; seed < 12; ++seed) {
    SCOPED_TRACE(seed);
    at::manual_seed(static_cast<std::uint64_t>(seed));
    Splits splits;
    for (const Parameter& parameter : trained.parameters) {
      splits[parameter.name] = {at::randint(parameter.tensor.dim(), {}).item<int>(),
                                at::randint(3, {}).item<int>() > 0};
    }
    expect_autograd(trained, tokens, Ranks(trained, tokens, Axis::tensor, 2, splits));
  }
}

TEST(Partition, megatrons_plan_reduce_scatters_activations_and_never_gathers_logits) {
  const Trained trained = transformer();
  const at::Tensor tokens = at::randint(vocabulary, {1, 64}, at::kLong);
  const Ranks ranks(trained, tokens, Axis::tensor, 2, megatron());
  // After the embedding and both row-parallel layers, and for the inputs of the three
  // column-parallel groups.
  EXPECT_EQ(std::ranges::count(ranks.sizes_of("mesh::all_to_all"), 64 * width), 6);
  EXPECT_EQ(std::ranges::max(ranks.sizes_of("mesh::all_gather")), 64 * width);
}

TEST(Partition, context_parallel_gradients_add_up_to_those_of_autograd) {
  const Trained trained = transformer();
  const at::Tensor tokens = at::randint(vocabulary, {3, 8}, at::kLong);
  const Ranks ranks(trained, tokens, Axis::context, 2, {});
  expect_autograd(trained, tokens, ranks);
  // Queries, keys, values and output, in each direction; and the loss.
  EXPECT_EQ(ranks.sizes_of("mesh::all_to_all"), std::vector<std::int64_t>(8, 3 * 4 * width));
  EXPECT_EQ(ranks.sizes_of("mesh::all_gather"), std::vector<std::int64_t>{2});
}

TEST(Partition, operators_that_mix_positions_or_write_in_place_stay_right) {
  at::manual_seed(2);
  const auto model = [](const at::Tensor& tokens, const Weights& w) {
    at::Tensor x = at::linear(at::embedding(w[0], tokens), w[1]);
    x = x.cumsum(1) + x.roll(1, 1) * x.mean(1, true) + std::get<0>(x.sort(2));
    x.select(1, 0).mul_(2);
    x = at::cat({x.narrow(2, 0, 5).tanh(), x.narrow(2, 5, width - 5)}, 2) /
        x.detach().abs().sum().sqrt();
    x = at::cat({at::empty({0}, x.options()), x}, -2);
    x = at::softmax(x.bmm(x.transpose(1, 2)), 1).bmm(x);
    return token_loss(at::linear(x, w[2]), tokens) / 3 + x.square().mean();
  };
  const Trained trained(model, {{vocabulary, width}, {width, width}, {vocabulary, width}});
  const at::Tensor tokens = at::randint(vocabulary, {2, 6}, at::kLong);
  expect_autograd(trained, tokens, Ranks(trained, tokens, Axis::context, 2, {}));
  const Splits splits{{"w0", {0, true}}, {"w1", {0, true}}, {"w2", {1, true}}};
  expect_autograd(trained, tokens, Ranks(trained, tokens, Axis::tensor, 2, splits));
}

TEST(Partition, refuses_heads_and_sequences_that_do_not_divide) {
  const Graph graph = transformer().captured(at::zeros({2, 8}, at::kLong)).value();
  EXPECT_NE(
      partition(graph, {Axis::tensor, 4, 0}, megatron()).error().message.find("6 key/value heads"),
      std::string::npos);
  EXPECT_NE(partition(graph, {Axis::context, 3, 0}).error().message.find("whose length 3 divides"),
            std::string::npos);
}

Trained three_blocks() {
  const auto model = [](const at::Tensor& tokens, const Weights& w) {
    at::Tensor x = at::embedding(w[0], tokens);
    for (std::size_t i = 1; i <= 3; ++i)
      x = x + at::linear(at::silu(x * x.square().mean(-1, true).rsqrt()), w[i]);
    return token_loss(at::linear(x, w[4]), tokens);
  };
  const std::vector<std::int64_t> square{width, width}, table{vocabulary, width};
  return {model, {table, square, square, square, table}};
}

TEST(Stages, only_the_residual_stream_crosses_and_the_bits_stay) {
  const Trained trained = three_blocks();
  const at::Tensor tokens = at::randint(vocabulary, {4, 16}, at::kLong);
  Graph whole = trained.captured(tokens).value();
  const std::map<std::string, int> stage_of{{"w0", 0}, {"w1", 0}, {"w2", 1}, {"w3", 2}, {"w4", 2}};
  std::vector<StageGraphs> stages;
  std::vector<std::vector<std::byte>> saved;
  for (int stage = 0; stage < 3; ++stage) {
    Graph own = cut_stage(whole, stage_of, stage, 3).value();
    ASSERT_TRUE(run_passes(own));
    stages.push_back(split_stage(std::move(own)).value());
    saved.emplace_back(static_cast<std::size_t>(stages.back().transfers.saved_bytes));
  }
  std::vector<float> found(static_cast<std::size_t>(trained.flat.numel()));
  float loss = 0;
  const auto run_half = [&](const Graph& graph, std::size_t stage) {
    const auto executor =
        Executor::create(graph, trained.flat.const_data_ptr(), {.fill_free_memory = true}).value();
    executor->bind_saved(saved[stage]);
    loss += executor->run(tokens.const_data_ptr(), found.data()).value();
  };
  const auto move = [&](std::size_t from, const auto& out, std::size_t to, const auto& in) {
    ASSERT_EQ(std::pair(out.size(), in.size()), std::pair(1UL, 1UL));
    ASSERT_EQ(out[0].bytes, 4 * 16 * width * 4);
    std::copy_n(saved[from].begin() + out[0].position, in[0].bytes,
                saved[to].begin() + in[0].position);
  };
  for (std::size_t i = 0; i < 2; ++i) {
    run_half(stages[i].forward.value(), i);
    move(i, stages[i].transfers.activations_out, i + 1, stages[i + 1].transfers.activations_in);
  }
  for (std::size_t i = 3; i-- > 0;) {
    run_half(stages[i].backward, i);
    if (i > 0)
      move(i, stages[i].transfers.gradients_out, i - 1, stages[i - 1].transfers.gradients_in);
  }
  found.push_back(loss);
  ASSERT_TRUE(run_passes(whole));
  EXPECT_EQ(found, run(trained, whole, tokens));
}

TEST(Stages, a_tied_head_is_refused_by_name) {
  const Trained trained = transformer();
  std::map<std::string, int> stage_of;
  for (std::size_t i = 0; i < trained.parameters.size(); ++i)
    stage_of[trained.parameters[i].name] = i < 7 ? 0 : 1;
  const auto cut =
      cut_stage(trained.captured(at::zeros({2, 8}, at::kLong)).value(), stage_of, 0, 2);
  EXPECT_TRUE(cut.error().message.starts_with("w0 is used after")) << cut.error().message;
}

}  // namespace
}  // namespace teson::graph
