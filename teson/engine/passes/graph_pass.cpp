#include "teson/engine/passes/graph_pass.h"

#include <map>
#include <optional>
#include <utility>

#include <ATen/ops/scalar_tensor.h>
#include <ATen/record_function.h>
#include <c10/core/DeviceGuard.h>

#include "teson/base/check.h"
#include "teson/engine/device/launch_window.h"
#include "teson/engine/devices.h"
#include "teson/engine/parallel/model_part.h"
#include "teson/engine/passes/bucket_requests.h"
#include "teson/engine/passes/final_gradients.h"
#include "teson/engine/torch_error.h"
#include "teson/graph/collectives.h"
#include "teson/graph/find_not_finite.h"
#include "teson/graph/gpu/save_in_shard.h"
#include "teson/graph/loops.h"

namespace teson::engine {
namespace {

using train::PassCall;
using train::PassKind;

class GraphPass final : public train::Pass {
 public:
  GraphPass(std::unique_ptr<BoundModel> model, c10::Device device, int microbatches)
      : whole_(std::move(model)),
        device_(device),
        microbatches_(microbatches),
        window_(device),
        is_debug_(whole_->settings().engine == job::EngineKind::debug && device.is_cpu()) {}

  train::PassTraits traits() const override {
    train::PassTraits traits{.reports_use = whole_->definition().reports_use};
    if (is_debug_) return traits;
    traits.gathers = device_.is_cpu() ? train::Gathers::on_demand : train::Gathers::as_planned;
    if (device_.is_cpu() && graph::loops() != nullptr)
      traits.execution_class = std::string("own kernels for ") + graph::loops()->name;
    return traits;
  }

  Result<train::PassResult> run(const PassCall& call) override {
    try {
      const c10::DeviceGuard guard(device_);
      TESON_TRY(const Queued queued, enqueue(call));
      if (call.kind == PassKind::stage_forward) return train::PassResult();
      if (!device_.is_cpu()) TESON_TRY_VOID(wait_for_transfers(call));
      return train::PassResult{queued.loss.item<float>(), queued.input.targets,
                               queued.input.samples, part_ ? part_->used() : whole_->used()};
    } catch (const std::exception& error) {
      return from_torch(
          call.kind == PassKind::training ? "forward and backward pass" : "forward pass", error);
    }
  }

  Result<std::shared_ptr<train::Model>> parallelize(const job::Config& config,
                                                    const train::ReplicaMesh& mesh) override {
    TESON_TRY(auto split, ModelSplit::create(config, whole_->definition().tensor_plan,
                                             whole_->parameters().model()));
    part_.emplace(*whole_, std::move(split), mesh, device_);
    return part_->model();
  }
  Result<void> connect(train::Arrays& arrays) override {
    return part_ ? part_->connect(arrays) : Result<void>();
  }

 private:
  struct Compiled {
    std::unique_ptr<graph::Executor> executor;
    const void* weights = nullptr;  // that it reads
    std::optional<FinalGradients> finals;
    std::optional<BucketRequests> requests;  // on a CPU with buckets
    bool saves_in_shard = false;
  };
  struct Queued {
    Input input;
    at::Tensor loss;  // a device may not have computed it yet
  };

  Result<Queued> enqueue(const PassCall& call);
  Result<at::Tensor> execute(Compiled& pass, const at::Tensor& input, const PassCall& call,
                             train::GradientListener* listener);
  CheckTransfers transfers_of(const PassCall& call) const;
  Result<void> wait_for_transfers(const PassCall& call) const;
  Result<void> prepare(const at::Tensor& input, PassKind kind, const PassCall& call);

  std::unique_ptr<BoundModel> whole_;
  c10::Device device_;
  int microbatches_;
  LaunchWindow window_;
  bool is_debug_;
  std::optional<ModelPart> part_;
  // By input shape and kind. A job has two or three of them.
  std::map<std::pair<std::vector<std::int64_t>, PassKind>, Compiled> compiled_;
  const graph::Executor* largest_ = nullptr;
};

// NOLINTNEXTLINE(misc-no-recursion): once, for a stage's forward half
Result<GraphPass::Queued> GraphPass::enqueue(const PassCall& call) {
  // Over NCCL, the host never waits for the device within teson::pass.
  const bool may_wait = call.is_trial || call.kind == PassKind::evaluation;
  RECORD_USER_SCOPE(may_wait ? "teson::blocking_pass" : "teson::pass");
  if (call.kind == PassKind::training && part_ && part_->lacks_forward()) {
    PassCall forward = call;
    forward.kind = PassKind::stage_forward;
    forward.gradient = nullptr;
    forward.listener = nullptr;
    TESON_TRY_VOID(enqueue(forward));
  }
  TESON_TRY(Input input, whole_->input(call.batch, call.kind != PassKind::evaluation));
  Compiled& pass = compiled_[{input.tensor.sizes().vec(), call.kind}];
  // On a device, a first run loads kernels and allocates, which can block the host.
  train::GradientListener* const listener =
      pass.executor || device_.is_cpu() ? call.listener : nullptr;
  // The backward half comes first, since its memory can serve both.
  if (call.kind == PassKind::stage_forward)
    TESON_TRY_VOID(prepare(input.tensor, PassKind::training, call));
  TESON_TRY_VOID(prepare(input.tensor, call.kind, call));
  TESON_CHECK(pass.weights == call.weights.trained.data());
  whole_->seed(call.batch);  // not before: a capture may draw random numbers
  if (part_) TESON_TRY_VOID(part_->begin(input.tensor, call.kind, *pass.executor));
  if (pass.saves_in_shard) pass.executor->bind_saved(std::as_writable_bytes(call.shard));
  TESON_TRY(at::Tensor loss, execute(pass, input.tensor, call, listener));
  if (part_) TESON_TRY_VOID(part_->end(call.kind));
  return Queued{std::move(input), std::move(loss)};
}

Result<at::Tensor> GraphPass::execute(Compiled& pass, const at::Tensor& input, const PassCall& call,
                                      train::GradientListener* listener) {
  graph::Executor& executor = *pass.executor;
  if (is_debug_) {
    TESON_TRY(const float loss,
              graph::run_checked(executor, input.const_data_ptr(), call.gradient));
    return at::scalar_tensor(loss, at::kFloat);
  }
  pass.finals->begin(listener);
  if (pass.requests) TESON_TRY_VOID(pass.requests->begin(*call.buckets));
  const CheckTransfers check = transfers_of(call);
  return executor.enqueue(
      input.const_data_ptr(), call.gradient, [&](const graph::Node& node) -> Result<void> {
        if (check) TESON_TRY_VOID(window_.after_call(check));
        pass.finals->after(node);
        if (pass.requests) return pass.requests->after(node);
        if (!node.collective) return {};
        const graph::Collective& step = *node.collective;
        if (step.slot == graph::no_value)
          return call.buckets->issue(step.kind, step.bucket, nullptr, false);
        const at::Tensor& slot = executor.tensor(step.slot);
        return call.buckets->issue(step.kind, step.bucket, slot.mutable_data_ptr(),
                                   slot.scalar_type() == at::kBFloat16);
      });
}

// Empty if no transfer can hold up a device's compute stream.
CheckTransfers GraphPass::transfers_of(const PassCall& call) const {
  if (device_.is_cpu() || (!part_ && call.transport == nullptr)) return {};
  return [this, shards = call.transport]() -> Result<void> {
    if (part_) TESON_TRY_VOID(part_->check());
    return shards != nullptr ? shards->check() : Result<void>();
  };
}

// Unlike a plain wait for the device, this ends if a peer is lost.
Result<void> GraphPass::wait_for_transfers(const PassCall& call) const {
  if (const CheckTransfers check = transfers_of(call)) {
    c10::Event idle(device_.type());
    idle.record(current_stream(device_));
    TESON_TRY_VOID(wait_for_event(idle, check));
  }
  if (call.listener != nullptr) call.listener->on_queued();
  return {};
}

Result<void> GraphPass::prepare(const at::Tensor& input, PassKind kind, const PassCall& call) {
  Compiled& pass = compiled_[{input.sizes().vec(), kind}];
  if (pass.executor) return {};
  const bool on_cpu = device_.is_cpu();
  TESON_TRY(auto graph, part_ ? part_->take_graph(input, kind)
                              : whole_->compile(input, kind == PassKind::training,
                                                on_cpu ? graph::Target::cpu : graph::Target::gpu));
  write_gradients(graph, microbatches_);
  if (call.sharding != nullptr && !on_cpu) {
    graph::insert_collectives(graph, *call.sharding);
    pass.saves_in_shard = graph::gpu::save_in_shard(graph, *call.sharding) > 0;
  }
  graph::ExecutorOptions options{.shares_with = largest_,
                                 .device = device_,
                                 .frozen = call.weights.frozen,
                                 .frozen_position = std::ssize(call.weights.trained)};
  if (part_) options.communicate = part_->communicator();
  pass.weights = call.weights.trained.data();
  auto executor = graph::Executor::create(std::move(graph), pass.weights, options);
  if (!executor) return fail(on_cpu ? suggest_eager(executor.error()) : executor.error());
  pass.executor = std::move(*executor);
  const train::Model& model = part_ ? *part_->model() : *whole_->parameters().model();
  pass.finals.emplace(pass.executor->graph(), model.layout());
  if (call.sharding != nullptr && on_cpu)
    pass.requests.emplace(*pass.executor, call.sharding->cuts);
  if (largest_ == nullptr || pass.executor->bytes() > largest_->bytes())
    largest_ = pass.executor.get();
  return {};
}

}  // namespace

std::unique_ptr<train::Pass> graph_pass(std::unique_ptr<BoundModel> model, c10::Device device,
                                        int microbatches) {
  return std::make_unique<GraphPass>(std::move(model), device, microbatches);
}

}  // namespace teson::engine
