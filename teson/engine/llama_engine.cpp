#include "teson/engine/llama_engine.h"

#include <cstddef>
#include <cstdint>
#include <exception>
#include <span>
#include <utility>

#include <ATen/Parallel.h>

#include "teson/engine/devices.h"
#include "teson/engine/torch_error.h"

namespace teson::engine {

Result<ModelDefinition> llama_definition(const job::ModelShape& shape,
                                         model::ModelOptions options) {
  options.has_values = false;
  TESON_TRY(const std::shared_ptr<model::LanguageModel> model,
            model::LanguageModel::create(shape, options));
  return ModelDefinition{
      .parameters = model->parameters(),
      .loss_sum = [model](const at::Tensor& tokens, bool) { return model->loss_sum(tokens); },
      .draw =
          [model](std::size_t parameter, std::int64_t first, std::span<float> values) {
            model->draw(parameter, first, values);
            return Result<void>();
          },
      .tensor_plan = plan::llama_tensor_plan()};
}

Result<std::unique_ptr<train::Engine>> llama_engine(const job::Config& config,
                                                    std::size_t vocabulary) {
  TESON_TRY(const auto shape, job::model_shape(config, vocabulary));
  try {
    at::set_num_threads(config.train.threads);
    TESON_TRY(const auto device, take_device(config.train));
    TESON_TRY(auto llama, llama_definition(shape, {.device = module_device(config.train, device),
                                                   .seed = config.train.seed,
                                                   .for_gpu = !device.is_cpu()}));
    return make_engine(config, std::move(llama), device);
  } catch (const std::exception& error) {
    return from_torch("building the model", error);
  }
}

}  // namespace teson::engine
