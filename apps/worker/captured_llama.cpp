#include "apps/worker/captured_llama.h"

#include <utility>

#include <ATen/ops/empty.h>

#include "teson/engine/llama_engine.h"

namespace teson::apps {

Result<engine::CapturedModel> capture_llama(const job::Config& config, graph::Target target,
                                            bool training) {
  TESON_TRY(const auto shape, job::model_shape(with_training_context(config)));
  TESON_TRY(auto llama, engine::llama_definition(shape, {.for_gpu = target == graph::Target::gpu}));
  std::vector<std::int64_t> sizes{config.batch.sequences, config.batch.sequence_length + 1};
  if (config.data.document_masking.value_or(false)) sizes.insert(sizes.begin(), 2);
  return engine::capture_model(config.train, std::move(llama), at::empty(sizes, at::kLong),
                               training, target);
}

}  // namespace teson::apps
