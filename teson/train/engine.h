#pragma once

#include <memory>
#include <string>
#include <utility>

#include "teson/train/backend.h"
#include "teson/train/model.h"
#include "teson/train/pass.h"

namespace teson::train {

/// What a rank computes with: a model's parameters, a pass that runs its code, and the backend that
/// it runs on. Everything else of a step (lanes, reduction, vote, optimizer, checkpoints) is the
/// same for every engine. One thread at a time.
class Engine {
 public:
  Engine(std::shared_ptr<Model> model, std::unique_ptr<Pass> pass, std::unique_ptr<Backend> backend)
      : model_(std::move(model)), pass_(std::move(pass)), backend_(std::move(backend)) {}

  Model& model() const { return *model_; }
  Pass& pass() const { return *pass_; }
  const Backend& backend() const { return *backend_; }

  /// What the bits of a gradient depend on besides weights and tokens, in words: "arithmetic 2,
  /// libtorch 2.13.0, AVX512, 1 thread". Ranks that differ in it do not train together.
  std::string execution_class() const {
    const std::string first = backend_->execution_class(), second = pass_->traits().execution_class;
    return first + (first.empty() || second.empty() ? "" : ", ") + second;
  }

  /// Where each of this rank's parameters lies in the weights and in a gradient.
  const FlatLayout& layout() const { return model_->layout(); }
  /// The layout of the whole model, as checkpoints have it.
  const FlatLayout& whole_layout() const {
    return model_->partition() != nullptr ? model_->partition()->whole() : layout();
  }
  /// See Pass::parallelize. It comes before any other use.
  Result<void> parallelize(const job::Config& config, const ReplicaMesh& mesh) {
    TESON_TRY(model_, pass_->parallelize(config, mesh));
    return {};
  }

 private:
  std::shared_ptr<Model> model_;
  std::unique_ptr<Pass> pass_;
  std::unique_ptr<Backend> backend_;
};

}  // namespace teson::train
