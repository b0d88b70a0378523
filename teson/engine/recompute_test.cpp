// What a Llama's pass keeps when it computes parts of it again, and that no bit depends on that.
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include <ATen/ops/randint.h>
#include <gtest/gtest.h>

#include "teson/engine/flat_parameters.h"
#include "teson/graph/capture.h"
#include "teson/graph/executor.h"
#include "teson/graph/loops.h"
#include "teson/graph/passes.h"
#include "teson/job/config.h"
#include "teson/model/language_model.h"

namespace teson::engine {
namespace {

using Names = std::vector<std::string>;

// All else is kept, with full recomputation; and with none at all.
const Names selective = {"recompute_blocks"}, full, none = {"recompute_blocks", "recompute"};

class Llama {
 public:
  explicit Llama(const std::vector<std::string>& settings) {
    const job::Config config = job::load_config("", settings).value();
    model_ = model::LanguageModel::create(job::model_shape(config).value()).value();
    parameters_ = FlatParameters::create(model_->parameters(), config.train.compute).value();
    tokens_ = at::randint(model_->shape().vocabulary,
                          {config.batch.sequences, config.batch.sequence_length + 1}, at::kLong);
  }

  std::unique_ptr<graph::Executor> pass(const Names& without, int blocks = 99) const {
    auto captured = graph::capture(
        parameters_->captured(), tokens_,
        [&](const at::Tensor& tokens) { return model_->loss_sum(tokens); }, true);
    EXPECT_TRUE(graph::run_passes(captured.value(), without, blocks));
    return graph::Executor::create(std::move(*captured),
                                   parameters_->model()->weights().trained.data(),
                                   {.fill_free_memory = true})
        .value();
  }

  // The gradient, then the loss.
  std::vector<float> run(const Names& without, int blocks = 99) const {
    std::vector<float> gradient(static_cast<std::size_t>(parameters_->model()->layout().elements));
    const float loss =
        pass(without, blocks)->run(tokens_.const_data_ptr(), gradient.data()).value();
    gradient.push_back(loss);
    return gradient;
  }

 private:
  std::unique_ptr<model::LanguageModel> model_;
  std::unique_ptr<FlatParameters> parameters_;
  at::Tensor tokens_;
};

TEST(Recompute, changes_no_bit) {
  at::manual_seed(1);
  for (const std::string compute : {"fp32", "bf16"}) {
    for (const std::string query_key_norm : {"false", "true"}) {
      SCOPED_TRACE(compute + " " + query_key_norm);
      const Llama llama({"train.compute=" + compute, "model.query_key_norm=" + query_key_norm,
                         "batch.sequences=3", "batch.sequence_length=21"});
      const std::vector<float> expected = llama.run(none);
      EXPECT_TRUE(llama.run(selective) == expected);
      EXPECT_TRUE(llama.run(full) == expected);
      EXPECT_TRUE(llama.run(full, 1) == expected);
      // With libtorch's kernels alone.
      Names without = graph::own_kernel_passes();
      const std::vector<float> eager = llama.run(without);
      without.insert(without.end(), none.begin(), none.end());
      EXPECT_TRUE(llama.run(without) == eager);
    }
  }
}

// 31.6 million parameters. Each of 1,024 tokens keeps in each of 8 blocks: what enters attention
// and feed-forward part (512 numbers each), queries, keys, values and their mixture (512, 256, 256,
// 512), gate and up (1376 each), and 12 numbers of heads and norms.
TEST(Recompute, keeps_what_products_and_attention_made) {
  if (graph::loops() == nullptr) GTEST_SKIP() << "no kernels of our own for this processor";
  const Llama llama({"model.hidden=512", "model.layers=8", "model.heads=8", "model.kv_heads=4",
                     "model.feed_forward=1376", "model.vocabulary=8192", "model.tied_head=false",
                     "batch.sequences=4", "batch.sequence_length=256"});
  constexpr double token_bytes = 4.0 * 1024;
  const double block = token_bytes * (6 * 512 + 2 * 1376 + 12);
  // At the loss: the logits of half of the tokens with their gradient, the head's input with its
  // own, and what the last norm read.
  const double at_loss = token_bytes * (8192 + 3 * 512);
  EXPECT_LT(static_cast<double>(llama.pass(selective)->bytes()), 1.03 * (8 * block + at_loss));
  const double three_inputs = 3 * token_bytes * 512;
  EXPECT_NEAR(static_cast<double>(llama.pass(full, 3)->bytes()), three_inputs + 5 * block + at_loss,
              block / 2);
  // All of one block at once, with the norms and products between, and in SwiGLU's backward pass
  // four such arrays more; of the others what enters them.
  const double whole = block + token_bytes * (4 * 512 + 2 * 1376);
  const double beside = token_bytes * (512 + 4 * 1376);
  EXPECT_LT(static_cast<double>(llama.pass(full)->bytes()),
            1.03 * (8 * token_bytes * 512 + whole + beside));
}

}  // namespace
}  // namespace teson::engine
