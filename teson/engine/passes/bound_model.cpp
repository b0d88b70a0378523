#include "teson/engine/passes/bound_model.h"

#include <algorithm>
#include <utility>

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <malloc.h>

#include "teson/base/append.h"
#include "teson/data/batch.h"
#include "teson/graph/gpu/write_gradients.h"
#include "teson/graph/passes.h"
#include "teson/job/recompute.h"
#include "teson/profile/scope.h"

namespace teson::engine {

Result<std::unique_ptr<BoundModel>> BoundModel::create(const job::TrainSection& settings,
                                                       ModelDefinition definition) {
  std::unique_ptr<BoundModel> bound(new BoundModel);
  TESON_TRY(bound->parameters_,
            FlatParameters::create(definition.parameters, settings.compute, definition.draw));
  for (const model::NamedParameter& parameter : definition.parameters) {
    if (!definition.reports_use || parameter.kind == job::ParameterKind::frozen) continue;
    parameter.tensor.register_hook(
        [used = bound->used_, i = bound->used_->size()](const at::Tensor& gradient) {
          if (gradient.defined()) (*used)[i] = 1;
        });
    bound->used_->push_back(0);
  }
  bound->settings_ = settings;
  bound->definition_ = std::move(definition);
  return bound;
}

Result<Input> BoundModel::input(const data::Batch& batch, bool training) {
  if (!definition_.make_input) return Input{input_of(batch), static_cast<double>(batch.targets())};
  const profile::Scope scope(profile::Label{.name = "data loading"});
  random_state_.reset();
  seed(batch);
  TESON_TRY(Input made, definition_.make_input(batch, training));
  random_state_ = at::detail::getDefaultCPUGenerator().get_state();
  return made;
}

void BoundModel::seed(const data::Batch& batch) const {
  at::manual_seed(train::random_seed(batch, settings_.seed));
  if (random_state_.defined())
    at::Generator(at::detail::getDefaultCPUGenerator()).set_state(random_state_);
}

at::Tensor BoundModel::loss_sum(const at::Tensor& input, bool training) const {
  if (training) std::ranges::fill(*used_, 0);
  return definition_.loss_sum(input, training);
}

Result<graph::Graph> BoundModel::capture(const at::Tensor& input, bool training,
                                         graph::Target target) const {
  const auto loss = [&](const at::Tensor& tokens) { return loss_sum(tokens, training); };
  TESON_TRY(auto captured, graph::capture(parameters_->captured(), input, loss, training));
  captured.target = target;
  return captured;
}

Result<graph::Graph> BoundModel::compile(const at::Tensor& input, bool training,
                                         graph::Target target) const {
  TESON_TRY(auto captured, capture(input, training, target).map_error(suggest_eager));
  TESON_TRY_VOID(optimize(captured, settings_).map_error(suggest_eager));
  // Memory in which operators were tried lies between small things that stay.
  ::malloc_trim(0);
  return captured;
}

Result<CapturedModel> capture_model(const job::TrainSection& settings, ModelDefinition definition,
                                    const at::Tensor& input, bool training, graph::Target target) {
  TESON_TRY(const auto bound, BoundModel::create(settings, std::move(definition)));
  TESON_TRY(auto graph, bound->capture(input, training, target));
  return CapturedModel{std::move(graph), bound->parameters().model(),
                       bound->definition().tensor_plan};
}

std::vector<std::string> passes_left_out(const job::TrainSection& settings) {
  std::vector<std::string> names;
  // To find a fault, each of libtorch's operators is to be seen.
  if (settings.engine == job::EngineKind::debug) names = graph::own_kernel_passes();
  if (settings.device != job::DeviceKind::cpu && !settings.fuses())
    append(names, {"gradients", "balance_attention", "fuse"});
  if (job::recomputed_blocks(settings.recompute) == 0) names.emplace_back("recompute_blocks");
  return names;
}

Result<void> optimize(graph::Graph& graph, const job::TrainSection& settings) {
  TESON_TRY_VOID(graph::run_passes(graph, passes_left_out(settings),
                                   job::recomputed_blocks(settings.recompute)));
  return {};
}

void write_gradients(graph::Graph& graph, int microbatches) {
  if (graph.target == graph::Target::gpu)
    graph::gpu::write_gradients(graph, /*is_only_pass=*/microbatches == 1);
}

Error suggest_eager(const Error& error) {
  return {error.kind,
          error.message + "; train.engine = \"eager\" runs models without capturing them"};
}

}  // namespace teson::engine
