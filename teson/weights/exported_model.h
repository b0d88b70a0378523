#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/job/parameter_table.h"
#include "teson/plan/model_split.h"

namespace teson::weights {

/// What the export of a Python model has found: model.json of docs/formats/model.md.
struct ExportedModel {
  job::Route route = job::Route::hooks;
  std::string reason;         ///< why it takes hooks
  bool bf16_weights = false;  ///< hooks read the trained ones in bf16, and not in fp32
  job::ParameterTable parameters;
  /// For each, the tensor of train.init_from with its values. Empty: they are beside model.json.
  std::vector<std::string> base_tensors;
  // The rest is known on the compiler's route only.
  bool packed = false;                           ///< batches of the corpus have positions
  bool recomputes = false;                       ///< the model asks for activation checkpointing
  double forward_flops = 0, backward_flops = 0;  ///< of one microbatch
  std::int64_t batch_size = 0;                   ///< the samples of one microbatch, if it is known
  plan::TensorPlan tensor_plan{};                ///< that of transformers, if the model has one
};

/// An argument of an ExportedCall, as JSON has it. The operator's schema decides its type.
struct ExportedArgument {
  enum class Kind : std::uint8_t { none, boolean, whole, real, text, value, list };
  Kind kind = Kind::none;
  std::string name;
  std::int64_t whole = 0;  ///< also a boolean, or the number of an earlier call
  double real = 0;
  std::string text;
  std::vector<ExportedArgument> list;
};

struct ExportedCall {
  std::string op;  ///< "aten::add.Tensor"
  std::vector<ExportedArgument> arguments;
  bool no_grad = false;
};

/// One forward pass for batches of one shape. The last call of each list gives its result.
struct ExportedProgram {
  std::string batch;  ///< the shape, as Python describes it
  std::int64_t batch_bytes = 0;
  std::vector<ExportedCall> loss, count;
};

/// Both survive any text, and return `invalid` for what is not their format.
Result<ExportedModel> parse_exported_model(std::string_view text);
Result<ExportedProgram> parse_exported_program(std::string_view text);

/// Reads model.json in `folder`.
Result<ExportedModel> read_exported_model(const std::filesystem::path& folder);

}  // namespace teson::weights
