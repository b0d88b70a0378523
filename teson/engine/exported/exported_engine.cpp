#include "teson/engine/exported/exported_engine.h"

#include <algorithm>
#include <cmath>
#include <exception>
#include <utility>

#include <ATen/Context.h>
#include <ATen/Parallel.h>
#include <ATen/ops/zeros.h>

#include "teson/base/contains.h"
#include "teson/base/file_exists.h"
#include "teson/engine/device/device_arrays.h"
#include "teson/engine/devices.h"
#include "teson/engine/exported/exported_module.h"
#include "teson/engine/parallel/model_split.h"
#include "teson/engine/torch_error.h"
#include "teson/graph/dry_run.h"
#include "teson/graph/executor.h"
#include "teson/graph/passes.h"
#include "teson/weights/tensor_files.h"

namespace teson::engine {
namespace {

// The initial values of an exported model. Each rank reads only the ranges that it asks for.
Result<train::Model::Draw> open_initial_values(const job::Config& config,
                                               const weights::ExportedModel& model) {
  std::map<std::filesystem::path, std::shared_ptr<const weights::TensorFiles>> folders;
  std::vector<std::pair<std::shared_ptr<const weights::TensorFiles>, std::string>> sources;
  for (std::size_t i = 0; i < model.parameters.size(); ++i) {
    const job::Parameter& parameter = model.parameters[i];
    const std::string& base = model.base_tensors[i];
    const auto folder = (base.empty() ? job::model_dir : job::base_model_dir)(config);
    auto& files = folders[folder];
    if (!files) {
      TESON_TRY(auto opened, weights::TensorFiles::open(folder));
      files = std::make_shared<const weights::TensorFiles>(std::move(opened));
    }
    sources.emplace_back(files, base.empty() ? parameter.name : base);
    const auto found = files->tensors().find(sources.back().second);
    if (found != files->tensors().end() &&
        std::cmp_equal(found->second.elements(), parameter.elements))
      continue;
    return fail(ErrorKind::invalid, "'{}' no longer holds the weights of {}; restore it",
                folder.string(), parameter.name);
  }
  return [sources](std::size_t index, std::int64_t first, std::span<float> into) -> Result<void> {
    const auto& [files, name] = sources.at(index);
    const auto done = files->read(name, static_cast<std::uint64_t>(first), into);
    if (done) return {};
    return fail(ErrorKind::failed, "loading the initial weights: " + done.error().message);
  };
}

auto inputs_for(const job::Config& config, std::shared_ptr<const ExportedModule> module,
                PackBatch pack) {
  return [config, module = std::move(module), pack = std::move(pack)](
             const data::Batch& batch, bool training) -> Result<Input> {
    const at::Tensor input = pack ? module->empty_input(config, training) : input_of(batch);
    if (pack)
      TESON_TRY_VOID(pack(batch, training, module->batch_signature(training), bytes_of(input)));
    const double targets = module->targets(input, training);
    // All batches of a data.function have the exported shape.
    const std::int64_t samples = config.data.function.empty() ? 0 : module->model().batch_size;
    if (targets >= 0 && std::isfinite(targets)) return Input{input, targets, samples};
    return fail(ErrorKind::failed, "the loss returned the count {}; expected 0 or more", targets);
  };
}

graph::Target target_of(const job::Config& config) {
  return config.train.device == job::DeviceKind::cuda ? graph::Target::gpu : graph::Target::cpu;
}

ModelDefinition definition_of(const std::shared_ptr<const ExportedModule>& module,
                              train::Model::Draw draw) {
  return {.parameters = module->parameters(),
          .loss_sum = std::bind_front(&ExportedModule::loss_sum, module),
          .draw = std::move(draw),
          .tensor_plan = module->model().tensor_plan};
}

Result<std::unique_ptr<graph::Executor>> load_whole(graph::Graph graph, train::Model& model) {
  TESON_TRY_VOID(model.load(0, model.layout().elements));
  model.publish(0, model.layout().elements);
  TESON_TRY_VOID(model.load_frozen());
  const auto& [trained, frozen] = model.weights();
  return graph::Executor::create(std::move(graph), trained.data(),
                                 {.frozen = frozen, .frozen_position = std::ssize(trained)});
}

Result<void> check_split(const job::Config& config, const CapturedModel& model) {
  TESON_TRY(const auto split, ModelSplit::create(config, model.tensor_plan, model.model,
                                                 graph::key_value_heads(model.graph)));
  TESON_TRY(const auto layers, split.split_layers(model.graph, 0, 0));
  for (int stage = 0; stage < config.cluster.pipeline_parallel; ++stage) {
    TESON_TRY_VOID(split.compile_stage(layers, stage, *split.part(stage, 0), config.train));
  }
  return {};
}

}  // namespace

Result<std::unique_ptr<train::Engine>> exported_engine(const job::Config& config, PackBatch pack) {
  try {
    at::set_num_threads(config.train.threads);
    TESON_TRY(const auto device, take_device(config.train));
    TESON_TRY(const auto module, ExportedModule::open(job::model_dir(config), target_of(config)));
    TESON_TRY(auto draw, open_initial_values(config, module->model()));
    ModelDefinition definition = definition_of(module, std::move(draw));
    definition.make_input = inputs_for(config, module, std::move(pack));
    definition.reports_use = true;
    return make_engine(config, std::move(definition), device);
  } catch (const std::exception& error) {
    return from_torch("loading the exported model", error);
  }
}

Result<CapturedModel> capture_exported(const job::Config& config,
                                       const std::filesystem::path& folder, bool training) {
  TESON_TRY(const auto module, ExportedModule::open(folder, target_of(config)));
  if (!training && !module->evaluates())
    return fail(ErrorKind::invalid, "the model was not exported for evaluation");
  return capture_model(config.train, definition_of(module, [](auto...) { return Result<void>(); }),
                       module->empty_input(config, training), training, target_of(config));
}

Result<void> check_exported(const job::Config& config, const std::filesystem::path& folder) {
  TESON_TRY(auto captured, capture_exported(config, folder, /*training=*/true));
  if (config.cluster.workers_per_lane() > 1) TESON_TRY_VOID(check_split(config, captured));
  TESON_TRY_VOID(optimize(captured.graph, config.train));
  for (const std::string& name : graph::dry_run(captured.graph).operators) {
    const bool is_for_cpus = contains(name, "mkldnn") || contains(name, "_for_cpu");
    if (is_for_cpus && target_of(config) == graph::Target::gpu)
      return fail(ErrorKind::invalid, "its graph has {}, which GPUs lack", name);
  }
  if (!file_exists(folder / "evaluation.json")) return {};
  TESON_TRY_VOID(capture_exported(config, folder, /*training=*/false));
  return {};
}

Result<ExportedPass> run_exported(const job::Config& config, const std::filesystem::path& folder,
                                  const at::Tensor& input,
                                  const std::map<std::size_t, at::Tensor>& replaced) {
  try {
    TESON_TRY(const auto module, ExportedModule::open(folder, target_of(config)));
    TESON_TRY(const auto initial, open_initial_values(config, module->model()));
    const auto draw = [&](std::size_t index, std::int64_t first, std::span<float> into) {
      const auto found = replaced.find(index);
      if (found == replaced.end()) return initial(index, first, into);
      const at::Tensor part = found->second.narrow(0, first, std::ssize(into));
      std::copy_n(part.const_data_ptr<float>(), into.size(), into.begin());
      return Result<void>();
    };
    TESON_TRY(const auto bound, BoundModel::create(config.train, definition_of(module, draw)));
    train::Model& model = *bound->parameters().model();
    TESON_TRY(auto graph, bound->compile(input, /*training=*/true, target_of(config)));
    TESON_TRY(const auto executor, load_whole(std::move(graph), model));
    const at::Tensor gradient = at::zeros({model.layout().elements}, at::kFloat);
    ExportedPass pass{.targets = module->targets(input, /*training=*/true), .gradients = {}};
    at::manual_seed(0);
    TESON_TRY(pass.loss, executor->run(input.const_data_ptr(), gradient.mutable_data_ptr<float>()));
    for (const train::FlatEntry& entry : model.layout().entries)
      pass.gradients.push_back(gradient.narrow(0, entry.offset, entry.elements));
    return pass;
  } catch (const std::exception& error) {
    return from_torch("running the exported model", error);
  }
}

}  // namespace teson::engine
