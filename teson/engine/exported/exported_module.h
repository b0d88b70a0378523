#pragma once

#include <filesystem>
#include <memory>
#include <string>
#include <vector>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/graph/graph.h"
#include "teson/job/config.h"
#include "teson/model/language_model.h"
#include "teson/weights/exported_model.h"

namespace teson::engine {

/// A Python model as its export left it in a folder: parameters without values, and a forward pass
/// for each mode and shape of batch. Threads: one at a time. Passes throw what libtorch throws.
class ExportedModule {
 public:
  /// `invalid` if the folder holds no model of the compiler's route.
  static Result<std::shared_ptr<ExportedModule>> open(const std::filesystem::path& folder,
                                                      graph::Target target);

  const weights::ExportedModel& model() const { return model_; }
  /// In the order of model().parameters. They take address space, but no memory.
  const std::vector<model::NamedParameter>& parameters() const { return parameters_; }

  bool evaluates() const { return passes_.size() > 1; }
  /// An input for a whole microbatch, with undefined contents: tokens as input_of gives them, or
  /// the buffer for a batch that Python makes.
  at::Tensor empty_input(const job::Config& config, bool training) const;
  /// How Python describes the batches that this buffer is for.
  const std::string& batch_signature(bool training) const;

  at::Tensor loss_sum(const at::Tensor& input, bool training) const;
  /// The number of targets that loss_sum is over. It is computed on the host, from the batch alone.
  double targets(const at::Tensor& input, bool training) const;

 private:
  struct Pass {
    weights::ExportedProgram program;
    std::vector<at::Tensor> loss_constants, count_constants;
  };
  explicit ExportedModule(graph::Target target) : target_(target) {}
  Result<void> add_pass(const std::filesystem::path& stem);
  const Pass& pass_for(const at::Tensor& input, bool training) const;

  graph::Target target_;
  weights::ExportedModel model_;
  std::vector<model::NamedParameter> parameters_;
  std::vector<at::Tensor> tensors_;  // of parameters_
  std::vector<Pass> passes_;         // training, evaluation, and evaluation of a last, short batch
};

}  // namespace teson::engine
