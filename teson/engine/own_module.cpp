#include "teson/engine/own_module.h"

#include <algorithm>
#include <exception>
#include <stdexcept>
#include <utility>
#include <vector>

#include <ATen/Context.h>
#include <ATen/Parallel.h>
#include <ATen/core/grad_mode.h>
#include <fmt/format.h>
#include <torch/nn/module.h>

#include "teson/engine/devices.h"
#include "teson/engine/model_definition.h"
#include "teson/graph/capture.h"
#include "teson/job/parameter_groups.h"
#include "teson/worker/rank.h"

namespace teson::engine {
namespace {

// A module's buffer, which a pass must not change: other replicas would not hear of it.
struct Constant {
  std::string name;
  at::Tensor tensor;
  std::int64_t version;
};

// One that it may. To the engine it is a parameter, `kept`, whose gradient is the change.
struct Average {
  at::Tensor tensor;
  at::Tensor kept;
};

[[noreturn]] void refuse_change(const Constant& buffer) {
  throw std::runtime_error(
      fmt::format("the forward pass has changed the buffer {}: replicas would come to differ, "
                  "unless model.averaged names it",
                  buffer.name));
}

class Passes {
 public:
  Passes(OwnModule own, std::vector<Constant> constants, std::vector<Average> averages)
      : own_(std::move(own)), constants_(std::move(constants)), averages_(std::move(averages)) {}

  at::Tensor operator()(const at::Tensor& given, bool training) const {
    own_.module->train(training);
    for (const Average& buffer : averages_)
      set(buffer);
    const at::Tensor tokens = given.clone();  // the module may keep them
    const std::int64_t length = tokens.size(1) - 1;
    const at::Tensor mean =
        loss_of(tokens.narrow(1, 0, length), tokens.narrow(1, 1, length)).to(at::kFloat);
    at::Tensor loss = mean * static_cast<double>(tokens.size(0) * length);
    if (!training) return loss;
    for (const Average& buffer : averages_) {
      const at::Tensor before = buffer.kept.detach();
      const at::Tensor change = buffer.tensor.detach().to(at::kFloat) - before;
      // This is 0, but its derivative is the change.
      loss = loss + ((buffer.kept - before) * change).sum();
    }
    return loss;
  }

 private:
  // The buffer gets another tensor, since in a capture nothing from before may be written to. In
  // bf16 it has that type, like the parameters beside it.
  static void set(const Average& buffer) {
    const at::NoGradGuard no_gradients;
    const at::Tensor& like = buffer.tensor.is_floating_point() ? buffer.kept : buffer.tensor;
    const at::Tensor value =
        buffer.kept.detach().to(like.scalar_type(), /*non_blocking=*/false, /*copy=*/true);
    buffer.tensor.unsafeGetTensorImpl()->shallow_copy_from(value.getIntrusivePtr());
  }

  at::Tensor loss_of(const at::Tensor& tokens, const at::Tensor& targets) const {
    at::Tensor loss;
    try {
      loss = own_.loss(tokens, targets);
    } catch (const graph::ChangesConstant& error) {
      for (const Constant& buffer : constants_)
        if (error.tensor.defined() && buffer.tensor.is_alias_of(error.tensor))
          refuse_change(buffer);
      throw;
    }
    if (loss.numel() != 1)
      throw std::runtime_error(
          fmt::format("the loss has {} elements, expected the mean alone", loss.numel()));
    for (const Constant& buffer : constants_)
      if (buffer.tensor._version() != buffer.version) refuse_change(buffer);
    return loss;
  }

  OwnModule own_;
  std::vector<Constant> constants_;
  std::vector<Average> averages_;
};

std::vector<model::NamedParameter> trained_parameters(const torch::nn::Module& module) {
  std::vector<model::NamedParameter> parameters;
  for (const auto& [name, tensor] : module.named_parameters().pairs()) {
    // A tied one is registered twice and trained once.
    const bool known = std::any_of(parameters.begin(), parameters.end(),
                                   [&](const auto& other) { return other.tensor.is_same(tensor); });
    if (tensor.requires_grad() && !known) parameters.push_back({name, tensor, tensor.dim() >= 2});
  }
  return parameters;
}

}  // namespace

Result<std::unique_ptr<train::Engine>> own_module_engine(const job::Config& config,
                                                         const std::function<OwnModule()>& make) {
  try {
    at::set_num_threads(config.train.threads);
    at::manual_seed(config.train.seed);
    OwnModule own = make();
    TESON_TRY(const auto device, take_device(config.train));
    own.module->to(module_device(config.train, device));
    std::vector<model::NamedParameter> parameters = trained_parameters(*own.module);
    std::vector<Constant> constants;
    std::vector<Average> averages;
    const auto& patterns = config.model.averaged;
    for (const auto& [name, tensor] : own.module->named_buffers().pairs()) {
      if (std::none_of(patterns.begin(), patterns.end(),
                       [&](const std::string& pattern) { return job::fits(pattern, name); })) {
        constants.push_back({name, tensor, tensor._version()});
        continue;
      }
      averages.push_back({tensor, tensor.to(at::kFloat, false, true).set_requires_grad(true)});
      parameters.push_back(
          {.name = name, .tensor = averages.back().kept, .kind = job::ParameterKind::averaged});
    }
    return make_engine(
        config,
        {.parameters = std::move(parameters),
         .loss_sum = Passes(std::move(own), std::move(constants), std::move(averages)),
         .reports_use = true},
        device);
  } catch (const std::exception& error) {
    return fail(ErrorKind::invalid, fmt::format("building the module: {}", error.what()));
  }
}

int run_own_module(const std::function<OwnModule()>& make) {
  return worker::run_rank(
      [&make](const job::Config& config, std::size_t) { return own_module_engine(config, make); });
}

}  // namespace teson::engine
