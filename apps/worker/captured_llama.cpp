#include "apps/worker/captured_llama.h"

#include <utility>

#include <ATen/ops/empty.h>

#include "teson/engine/flat_parameters.h"
#include "teson/model/language_model.h"

namespace teson::apps {

Result<engine::CapturedModel> capture_llama(const job::Config& config, graph::Target target,
                                            bool training) {
  TESON_TRY(const auto shape, job::model_shape(with_training_context(config)));
  TESON_TRY(const auto model,
            model::LanguageModel::create(
                shape, {.has_values = false, .for_gpu = target == graph::Target::gpu}));
  const bool bf16 = config.train.compute == job::Compute::bf16;
  TESON_TRY(auto parameters,
            engine::FlatParameters::create(model->parameters(), bf16 ? at::kBFloat16 : at::kFloat,
                                           /*draw=*/[](auto...) {}));
  std::vector<std::int64_t> sizes{config.batch.sequences, config.batch.sequence_length + 1};
  if (config.data.document_masking.value_or(false)) sizes.insert(sizes.begin(), 2);
  const auto loss = [&](const at::Tensor& tokens) { return model->loss_sum(tokens); };
  TESON_TRY(auto graph,
            graph::capture(parameters->captured(), at::empty(sizes, at::kLong), loss, training));
  graph.target = target;
  return engine::CapturedModel{std::move(graph), std::move(parameters), plan::llama_tensor_plan()};
}

}  // namespace teson::apps
