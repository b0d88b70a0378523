#include "teson/engine/device/device_engine.h"

#include <utility>

#include "teson/engine/device/device_graph.h"
#include "teson/engine/device/device_store.h"
#include "teson/engine/graph_engine.h"
#include "teson/engine/parallel/model_part.h"

namespace teson::engine {
namespace {

class DeviceEngine final : public TorchEngine {
 public:
  DeviceEngine(const job::Config& config, std::unique_ptr<FlatParameters> parameters,
               LossSum loss_sum, c10::Device device)
      : TorchEngine(config.train, std::move(parameters), device),
        microbatches_(config.batch.microbatches),
        loss_sum_(std::move(loss_sum)),
        forward_(*this, /*training=*/false, compiler(/*training=*/false),
                 streaming_of(layout(), this->parameters().frozen_layout())) {}

  float* weights() override { return nullptr; }
  Result<float> add_gradient(const data::Batch&, float*) override {
    return fail(ErrorKind::invalid, "a graph on a GPU trains through Engine::make_store");
  }

  Result<void> parallelize(const job::Config& config, const train::ReplicaMesh& mesh) override {
    return become_part(config, mesh, loss_sum_);
  }

  Result<std::unique_ptr<train::ParameterStore>> make_store(
      const train::StoreParts& parts) override {
    if (part() != nullptr) TESON_TRY_VOID(part()->connect(parts.arrays));
    std::span<const std::int64_t> frozen_cuts;
    if (parts.frozen_shards != nullptr) frozen_cuts = parts.frozen_shards->buckets();
    auto sharding = sharding_of(parts.share, parts.group.size(), microbatches_,
                                parts.shards.buckets(), frozen_cuts, parts.prefetch);
    return device_store(
        parts, *this,
        std::make_unique<DeviceGraph>(*this, /*training=*/true, compiler(/*training=*/true),
                                      std::move(sharding)));
  }

  Result<void> evaluate_with(const train::ReadFloats& read) override {
    read_ = read;
    return {};
  }

  Result<float> loss(const data::Batch& batch) override {
    if (!read_) return fail(ErrorKind::invalid, "a graph on a GPU needs Engine::evaluate_with");
    try {
      const auto on_collective = [this](const graph::Collective& node, const at::Tensor& slot) {
        const bool loads = node.kind == graph::Collective::Kind::all_gather;
        return loads ? load_bucket(parameters(), read_, node.begin, slot) : Result<void>();
      };
      TESON_TRY(const at::Tensor sum, forward_.enqueue(batch, nullptr, nullptr, on_collective));
      return sum.item<float>();
    } catch (const std::exception& error) {
      return from_torch("forward pass", error);
    }
  }

 private:
  DeviceGraph::Compile compiler(bool training) {
    return [this, training](const at::Tensor& input) {
      return compile(settings(), parameters(), loss_sum_, input, training, graph::Target::gpu);
    };
  }

  int microbatches_;
  LossSum loss_sum_;
  DeviceGraph forward_;
  train::ReadFloats read_;
};

}  // namespace

std::unique_ptr<train::Engine> device_engine(const job::Config& config,
                                             std::unique_ptr<FlatParameters> parameters,
                                             LossSum loss_sum, c10::Device device) {
  return std::make_unique<DeviceEngine>(config, std::move(parameters), std::move(loss_sum), device);
}

}  // namespace teson::engine
