#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <vector>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/model/language_model.h"
#include "teson/plan/model_split.h"
#include "teson/train/engine.h"

namespace teson::engine {

/// A model's input for one batch.
struct Input {
  at::Tensor tensor;  ///< int64, on the host
  /// See train::PassResult.
  double targets = 0;
  std::int64_t samples = 0;
};

/// All that the passes on libtorch need to know of a model: the built-in one, a C++ module, or an
/// exported Python model.
struct ModelDefinition {
  /// The module's own leaves, in fp32 on module_device().
  std::vector<model::NamedParameter> parameters;
  /// The sum of a batch's losses over all its targets, a tensor of one number that can be
  /// differentiated. `training`: false for evaluation.
  std::function<at::Tensor(const at::Tensor& input, bool training)> loss_sum;
  /// For parameters that were made without values, and so without memory. Frozen ones need it.
  train::Model::Draw draw{};
  /// Unset: input_of, and the batch's own targets.
  std::function<Result<Input>(const data::Batch& batch, bool training)> make_input{};
  /// What tensor parallelism splits, unless the job says otherwise.
  plan::TensorPlan tensor_plan{};
  bool reports_use = false;  ///< see train::PassTraits
};

/// Where the modules of a model that computes on `device` belong: graphs are captured on the CPU.
c10::Device module_device(const job::TrainSection& settings, c10::Device device);

/// A batch as a model's input, int64 and not to be written to: a view of its tokens [rows, width],
/// or, if it has positions, tokens and positions stacked to [2, rows, width].
at::Tensor input_of(const data::Batch& batch);

/// Joins a model, the pass that train.engine names, and the backend of `device`.
Result<std::unique_ptr<train::Engine>> make_engine(const job::Config& config,
                                                   ModelDefinition definition,
                                                   c10::Device device = c10::kCPU);

}  // namespace teson::engine
