#pragma once

#include <span>
#include <string_view>
#include <vector>

#include <ATen/core/Tensor.h>

#include "teson/graph/graph.h"
#include "teson/weights/exported_model.h"

namespace teson::engine {

/// What the calls of an exported program read.
struct ProgramInputs {
  at::Tensor batch;  ///< int64, with the batch's tensors at their offsets
  std::span<const at::Tensor> parameters;
  std::span<const at::Tensor> constants;  ///< by call; see constants_of
  graph::Target target = graph::Target::cpu;
};

/// For each call, its tensor in `file` if it is a constant. Throws if the file does not hold it.
std::vector<at::Tensor> constants_of(std::span<const weights::ExportedCall> calls,
                                     std::string_view file);

/// Makes the calls through libtorch's dispatcher, and returns the last one's result. To
/// graph::capture this is a forward pass like any other, so autograd derives the backward pass.
/// Only ATen operators that touch no files are called. Throws what libtorch throws.
at::Tensor interpret(std::span<const weights::ExportedCall> calls, const ProgramInputs& inputs);

}  // namespace teson::engine
