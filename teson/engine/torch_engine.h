#pragma once

#include <cstddef>
#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/engine/flat_parameters.h"
#include "teson/job/config.h"
#include "teson/model/language_model.h"
#include "teson/plan/model_split.h"
#include "teson/train/engine.h"

namespace teson::engine {

class ModelPart;

/// The sum of a batch's losses over all its targets, a tensor of one number that can be
/// differentiated. `input`: see input_of. `training`: false for evaluation.
using LossSum = std::function<at::Tensor(const at::Tensor& input, bool training)>;

/// What engines on libtorch have in common: weights in flat storage, threads, seeds. libtorch's
/// exceptions end here as Errors.
class TorchEngine : public train::Engine {
 public:
  ~TorchEngine() override;

  std::string execution_class() const override;
  const train::FlatLayout& layout() const override { return parameters_->layout(); }
  float* weights() override { return parameters_->weights(); }
  void publish(std::int64_t begin, std::int64_t end) override { parameters_->publish(begin, end); }
  Result<void> draw(std::int64_t begin, std::int64_t end) override;
  std::vector<std::span<std::byte>> weight_pages() override;
  const train::FrozenWeights* frozen() const override {
    return parameters_->frozen() ? parameters_->frozen()->weights() : nullptr;
  }
  Result<void> orthogonalize(float* matrix, std::int64_t rows, std::int64_t columns) override;
  void parallel_for(std::int64_t count,
                    const std::function<void(std::int64_t, std::int64_t)>& work) override;
  std::unique_ptr<train::Arrays> make_arrays() override;
  std::span<const std::uint8_t> used() const override {
    return used_ ? *used_ : std::span<const std::uint8_t>();
  }
  /// `used` is kept up to date by the model, and becomes the answer of used().
  void report_use(std::shared_ptr<const std::vector<std::uint8_t>> used) {
    used_ = std::move(used);
  }

  /// A model's input for a batch, int64 on the host, and how many targets its loss is a sum of.
  struct Input {
    at::Tensor tensor;
    double targets = 0;
  };
  using MakeInput = std::function<Result<Input>(const data::Batch& batch, bool training)>;
  /// Takes the place of input_of and Batch::targets in engines that run a graph.
  void make_inputs_with(MakeInput make) { make_input_ = std::move(make); }
  /// Comes before seed(), which continues the random numbers that making the input has drawn.
  Result<at::Tensor> input(const data::Batch& batch, bool training);
  double targets(const data::Batch& batch) const override {
    return make_input_ ? targets_ : Engine::targets(batch);
  }

  /// What tensor parallelism splits, unless the job says otherwise.
  void set_tensor_plan(plan::TensorPlan plan) { tensor_plan_ = std::move(plan); }
  /// Null without model parallelism.
  ModelPart* part() const { return part_.get(); }
  const train::Partition* partition() const override;

  FlatParameters& parameters() { return *parameters_; }
  c10::Device device() const { return device_; }
  /// Every pass begins with this: what it draws is a function of the batch's place.
  void seed(const data::Batch& batch) const;

 protected:
  /// `device`: where it computes, if not where the parameters lie.
  TorchEngine(const job::TrainSection& settings, std::unique_ptr<FlatParameters> parameters,
              std::optional<c10::Device> device = {});
  /// Engine::parallelize, for the engines that run a graph.
  Result<void> become_part(const job::Config& config, const train::ReplicaMesh& mesh,
                           LossSum loss_sum);
  const job::TrainSection& settings() const { return settings_; }

 private:
  job::TrainSection settings_;
  std::unique_ptr<FlatParameters> parameters_;
  c10::Device device_;
  std::shared_ptr<const std::vector<std::uint8_t>> used_;
  plan::TensorPlan tensor_plan_;
  std::unique_ptr<ModelPart> part_;
  MakeInput make_input_;
  double targets_ = 0;       // of the last input
  at::Tensor random_state_;  // of the CPU's generator after it
};

/// Where the modules of a model that computes on `device` belong: graphs are captured on the CPU.
c10::Device module_device(const job::TrainSection& settings, c10::Device device);

/// The engine that train.engine names, for a model of any kind. Takes over the parameters, which
/// `loss_sum` computes with and which lie on module_device(); off the CPU they always run eagerly.
/// `draw`: see FlatParameters::create.
Result<std::unique_ptr<train::Engine>> make_engine(
    const job::Config& config, const std::vector<model::NamedParameter>& parameters,
    LossSum loss_sum, FlatParameters::Draw draw = {}, c10::Device device = c10::kCPU);

/// The same for a model that may leave parameters without a gradient: see Engine::used.
Result<std::unique_ptr<train::Engine>> make_engine_that_reports_use(
    const job::Config& config, const std::vector<model::NamedParameter>& parameters,
    LossSum loss_sum, FlatParameters::Draw draw, c10::Device device);

/// A batch as a model's input, int64 and not to be written to: a view of its tokens [rows, width],
/// or, if it has positions, tokens and positions stacked to [2, rows, width].
at::Tensor input_of(const data::Batch& batch);

/// "forward pass: " and the first line of what libtorch says; and what helps, where a device's
/// memory is too small.
Failure from_torch(std::string_view what, const std::exception& error);

}  // namespace teson::engine
