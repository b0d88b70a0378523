#include "teson/engine/exported/exported_engine.h"

#include <algorithm>
#include <cmath>
#include <exception>
#include <optional>
#include <utility>

#include <ATen/Context.h>
#include <ATen/Parallel.h>
#include <fmt/format.h>

#include "teson/engine/devices.h"
#include "teson/engine/exported/exported_module.h"
#include "teson/engine/graph_engine.h"
#include "teson/engine/parallel/model_split.h"
#include "teson/engine/torch_engine.h"
#include "teson/graph/dry_run.h"
#include "teson/graph/executor.h"
#include "teson/graph/passes.h"
#include "teson/weights/tensor_files.h"

namespace teson::engine {
namespace {

// The initial values of an exported model. Each rank reads only the ranges that it asks for.
class InitialValues {
 public:
  static Result<std::shared_ptr<const InitialValues>> open(const job::Config& config,
                                                           const weights::ExportedModel& model) {
    auto values = std::make_shared<InitialValues>();
    values->parameters_ = model.parameters;
    TESON_TRY(values->own_, weights::TensorFiles::open(job::model_dir(config)));
    for (const weights::ExportedParameter& parameter : model.parameters) {
      if (!parameter.base.empty() && values->base_.tensors().empty()) {
        TESON_TRY(values->base_, weights::TensorFiles::open(job::base_model_dir(config)));
      }
      const auto& stored = values->files_of(parameter).tensors();
      const auto found = stored.find(name_of(parameter));
      if (found != stored.end() && std::cmp_equal(found->second.elements(), parameter.elements))
        continue;
      return fail(
          ErrorKind::invalid,
          fmt::format(
              "'{}' no longer holds the weights of {}; restore it",
              (parameter.base.empty() ? job::model_dir : job::base_model_dir)(config).string(),
              parameter.name));
    }
    return values;
  }

  void read(std::size_t index, std::int64_t first, std::span<float> into) const {
    const weights::ExportedParameter& parameter = parameters_.at(index);
    const auto done =
        files_of(parameter).read(name_of(parameter), static_cast<std::uint64_t>(first), into);
    if (!done) throw std::runtime_error(done.error().message);
  }

 private:
  static const std::string& name_of(const weights::ExportedParameter& parameter) {
    return parameter.base.empty() ? parameter.name : parameter.base;
  }
  const weights::TensorFiles& files_of(const weights::ExportedParameter& parameter) const {
    return parameter.base.empty() ? own_ : base_;
  }

  std::vector<weights::ExportedParameter> parameters_;
  weights::TensorFiles own_, base_;
};

TorchEngine::MakeInput inputs_for(const job::Config& config,
                                  std::shared_ptr<const ExportedModule> module, PackBatch pack) {
  return [config, module = std::move(module), pack = std::move(pack)](
             const data::Batch& batch, bool training) -> Result<TorchEngine::Input> {
    const at::Tensor input = pack ? module->empty_input(config, training) : input_of(batch);
    if (pack) {
      TESON_TRY_VOID(pack(batch, training, module->batch_signature(training),
                          {static_cast<std::byte*>(input.mutable_data_ptr()), input.nbytes()}));
    }
    const double targets = module->targets(input, training);
    if (targets >= 0 && std::isfinite(targets)) return TorchEngine::Input{input, targets};
    return fail(ErrorKind::failed,
                fmt::format("the loss returned the count {}; expected 0 or more", targets));
  };
}

graph::Target target_of(const job::Config& config) {
  return config.train.device == job::DeviceKind::cuda ? graph::Target::gpu : graph::Target::cpu;
}

LossSum loss_sum_of(std::shared_ptr<const ExportedModule> module) {
  return [module = std::move(module)](const at::Tensor& input, bool training) {
    return module->loss_sum(input, training);
  };
}

at::ScalarType compute_type(const job::Config& config) {
  return config.train.compute == job::Compute::bf16 ? at::kBFloat16 : at::kFloat;
}

Result<std::unique_ptr<graph::Executor>> load_whole(graph::Graph graph,
                                                    FlatParameters& parameters) {
  parameters.draw(0, parameters.elements());
  parameters.publish(0, parameters.elements());
  graph::ExecutorOptions options;
  if (parameters.frozen() != nullptr) {
    const train::FrozenWeights& frozen = *parameters.frozen()->weights();
    TESON_TRY_VOID(frozen.load(0, frozen.layout.elements));
    options.frozen = frozen.pages;
    options.frozen_position = std::ssize(parameters.compute_weights());
  }
  return graph::Executor::create(std::move(graph), parameters.compute_weights().data(), options);
}

Result<void> check_split(const job::Config& config, const CapturedModel& model) {
  TESON_TRY(const auto split, ModelSplit::create(config, model.tensor_plan, *model.parameters,
                                                 graph::key_value_heads(model.graph)));
  TESON_TRY(const auto layers, split.split_layers(model.graph, 0, 0));
  for (int stage = 0; stage < config.cluster.pipeline_parallel; ++stage) {
    TESON_TRY(const auto own, split.parameters(stage, 0));
    TESON_TRY_VOID(split.compile_stage(layers, stage, *own, passes_left_out(config.train)));
  }
  return {};
}

}  // namespace

Result<std::unique_ptr<train::Engine>> exported_engine(const job::Config& config, PackBatch pack) {
  try {
    at::set_num_threads(config.train.threads);
    TESON_TRY(const auto device, take_device(config.train));
    TESON_TRY(const auto module, ExportedModule::open(job::model_dir(config), target_of(config)));
    TESON_TRY(const auto values, InitialValues::open(config, module->model()));
    const auto draw = [values](std::size_t index, std::int64_t first, std::span<float> into) {
      values->read(index, first, into);
    };
    TESON_TRY(auto engine, make_engine_that_reports_use(config, module->parameters(),
                                                        loss_sum_of(module), draw, device));
    auto& on_torch = dynamic_cast<TorchEngine&>(*engine);
    on_torch.make_inputs_with(inputs_for(config, module, std::move(pack)));
    on_torch.set_tensor_plan(module->model().tensor_plan);
    return engine;
  } catch (const std::exception& error) {
    return from_torch("loading the exported model", error);
  }
}

Result<CapturedModel> capture_exported(const job::Config& config,
                                       const std::filesystem::path& folder, graph::Target target,
                                       bool training) {
  TESON_TRY(const auto module, ExportedModule::open(folder, target));
  TESON_TRY(auto parameters, FlatParameters::create(module->parameters(), compute_type(config),
                                                    /*draw=*/[](auto...) {}));
  if (!training && !module->evaluates())
    return fail(ErrorKind::invalid, "the model was not exported for evaluation");
  const auto loss = [&](const at::Tensor& input) { return module->loss_sum(input, training); };
  TESON_TRY(auto graph, graph::capture(parameters->captured(),
                                       module->empty_input(config, training), loss, training));
  graph.target = target;
  return CapturedModel{.graph = std::move(graph),
                       .parameters = std::move(parameters),
                       .tensor_plan = module->model().tensor_plan};
}

Result<void> check_exported(const job::Config& config, const std::filesystem::path& folder) {
  const graph::Target target = target_of(config);
  TESON_TRY(auto captured, capture_exported(config, folder, target, /*training=*/true));
  if (config.cluster.workers_per_lane() > 1) TESON_TRY_VOID(check_split(config, captured));
  TESON_TRY_VOID(graph::run_passes(captured.graph, passes_left_out(config.train)));
  for (const std::string& name : graph::dry_run(captured.graph).operators) {
    const bool is_for_cpus =
        name.find("mkldnn") != std::string::npos || name.find("_for_cpu") != std::string::npos;
    if (is_for_cpus && target == graph::Target::gpu)
      return fail(ErrorKind::invalid, fmt::format("its graph has {}, which GPUs lack", name));
  }
  if (std::error_code code; !std::filesystem::exists(folder / "evaluation.json", code)) return {};
  TESON_TRY_VOID(capture_exported(config, folder, target, /*training=*/false));
  return {};
}

Result<ExportedPass> run_exported(const job::Config& config, const std::filesystem::path& folder,
                                  const at::Tensor& input,
                                  const std::map<std::size_t, at::Tensor>& replaced) {
  try {
    TESON_TRY(const auto module, ExportedModule::open(folder, target_of(config)));
    TESON_TRY(const auto values, InitialValues::open(config, module->model()));
    const auto draw = [&](std::size_t index, std::int64_t first, std::span<float> into) {
      const auto found = replaced.find(index);
      if (found == replaced.end()) return values->read(index, first, into);
      const at::Tensor part = found->second.narrow(0, first, std::ssize(into));
      std::copy_n(part.const_data_ptr<float>(), into.size(), into.begin());
    };
    TESON_TRY(const auto parameters,
              FlatParameters::create(module->parameters(), compute_type(config), draw));
    TESON_TRY(auto graph, compile(config.train, *parameters, loss_sum_of(module), input,
                                  /*training=*/true, target_of(config)));
    TESON_TRY(const auto executor, load_whole(std::move(graph), *parameters));
    const at::Tensor gradient = flat_array(parameters->elements(), at::kFloat);
    ExportedPass pass{.targets = module->targets(input, /*training=*/true), .gradients = {}};
    at::manual_seed(0);
    TESON_TRY(pass.loss, executor->run(input.const_data_ptr(), gradient.mutable_data_ptr<float>()));
    for (const train::FlatEntry& entry : parameters->layout().entries)
      pass.gradients.push_back(gradient.narrow(0, entry.offset, entry.elements));
    return pass;
  } catch (const std::exception& error) {
    return from_torch("running the exported model", error);
  }
}

}  // namespace teson::engine
