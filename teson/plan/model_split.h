#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/job/parameter_table.h"

namespace teson::plan {

// Where a model's parameters go under tensor and pipeline parallelism. It follows from their names
// and shapes, so the planner and every rank come to the same answer.

/// Patterns of the modules that tensor parallelism splits.
struct TensorPlan {
  std::vector<std::string> column_parallel, row_parallel;
  /// The embedding and the head: column-parallel if the degree divides the vocabulary.
  std::vector<std::string> vocabulary_parallel;
};

/// Megatron's (Shoeybi et al., 2019), for the built-in model.
TensorPlan llama_tensor_plan();

struct TensorSplit {
  int dimension = 0;
  bool is_planned = false;  ///< see graph::ParameterSplit
};

/// Splits each parameter by the job's patterns, or else by the model's `own` plan. `heads`: its
/// key/value heads, 0 if unknown. `invalid` names the degrees that fit.
Result<std::vector<TensorSplit>> split_tensors(const job::Config& config, const TensorPlan& own,
                                               const job::ParameterTable& parameters,
                                               std::int64_t heads);

/// The stage of each parameter, in ascending order. Stages get whole blocks, and about equal GEMM
/// work: what precedes the first block is taken for a lookup, and what follows the last for a head.
Result<std::vector<int>> assign_stages(const job::ParameterTable& parameters, int stages);

/// Whether a pattern names the parameter's module, or one around it, as an adapter's wrapper is.
bool names_module(const std::string& pattern, std::string_view parameter);

}  // namespace teson::plan
