#include "teson/engine/model_definition.h"

#include <utility>

#include <ATen/ops/from_blob.h>
#include <ATen/ops/stack.h>
#include <malloc.h>

#include "teson/base/check.h"
#include "teson/data/batch.h"
#include "teson/engine/passes/eager_pass.h"
#include "teson/engine/passes/graph_pass.h"
#include "teson/engine/torch_backend.h"

namespace teson::engine {

c10::Device module_device(const job::TrainSection& settings, c10::Device device) {
  return settings.engine == job::EngineKind::eager ? device : c10::kCPU;
}

at::Tensor input_of(const data::Batch& batch) {
  const auto view = [&](const std::vector<std::int64_t>& numbers) {
    return at::from_blob(
        const_cast<std::int64_t*>(numbers.data()),  // NOLINT(*-const-cast)
        {static_cast<std::int64_t>(batch.rows), static_cast<std::int64_t>(batch.width)}, at::kLong);
  };
  if (batch.positions.empty()) return view(batch.tokens);
  TESON_CHECK(batch.positions.size() == batch.tokens.size(), batch.positions.size(),
              batch.tokens.size());
  return at::stack({view(batch.tokens), view(batch.positions)});
}

Result<std::unique_ptr<train::Engine>> make_engine(const job::Config& config,
                                                   ModelDefinition definition, c10::Device device) {
  TESON_TRY(auto backend, torch_backend(config, device));
  TESON_TRY(auto bound, BoundModel::create(config.train, std::move(definition)));
  // The module's own weights were freed one by one, in pieces too small for anything to come.
  ::malloc_trim(0);
  auto model = bound->parameters().model();
  auto pass = config.train.engine == job::EngineKind::eager
                  ? eager_pass(std::move(bound), device)
                  : graph_pass(std::move(bound), device, config.batch.microbatches);
  return std::make_unique<train::Engine>(std::move(model), std::move(pass), std::move(backend));
}

}  // namespace teson::engine
