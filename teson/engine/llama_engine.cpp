#include "teson/engine/llama_engine.h"

#include <cstddef>
#include <cstdint>
#include <exception>
#include <span>
#include <utility>

#include <ATen/Parallel.h>

#include "teson/engine/devices.h"
#include "teson/engine/torch_engine.h"
#include "teson/model/language_model.h"

namespace teson::engine {

Result<std::unique_ptr<train::Engine>> llama_engine(const job::Config& config,
                                                    std::size_t vocabulary) {
  TESON_TRY(const auto shape, job::model_shape(config, vocabulary));
  try {
    at::set_num_threads(config.train.threads);
    TESON_TRY(const auto device, take_device(config.train));
    TESON_TRY(auto created,
              model::LanguageModel::create(shape, {.device = module_device(config.train, device),
                                                   .seed = config.train.seed,
                                                   .has_values = false,
                                                   .for_gpu = !device.is_cpu()}));
    const std::shared_ptr<model::LanguageModel> model = std::move(created);
    TESON_TRY(auto engine,
              make_engine(
                  config, model->parameters(),
                  [model](const at::Tensor& tokens, bool) { return model->loss_sum(tokens); },
                  [model](std::size_t parameter, std::int64_t first, std::span<float> values) {
                    model->draw(parameter, first, values);
                  },
                  device));
    dynamic_cast<TorchEngine&>(*engine).set_tensor_plan(plan::llama_tensor_plan());
    return engine;
  } catch (const std::exception& error) {
    return from_torch("building the model", error);
  }
}

}  // namespace teson::engine
