#pragma once

#include <cstddef>
#include <memory>

#include "teson/engine/model_definition.h"

namespace teson::engine {

/// The built-in model. Its parameters have no values until they are drawn.
Result<ModelDefinition> llama_definition(const job::ModelShape& shape, model::ModelOptions options);

/// The engine of the configuration's Llama, where train.device says. `vocabulary`: tokens of the
/// corpus's tokenizer. Sets the threads of libtorch's kernels.
Result<std::unique_ptr<train::Engine>> llama_engine(const job::Config& config,
                                                    std::size_t vocabulary);

}  // namespace teson::engine
