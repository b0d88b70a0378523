#include "teson/engine/parallel/model_part.h"

#include <set>
#include <utility>

#include <ATen/ops/empty.h>

#include "teson/engine/device/device_arrays.h"

namespace teson::engine {

using train::PassKind;

ModelPart::ModelPart(const BoundModel& whole, ModelSplit split, const train::ReplicaMesh& mesh,
                     c10::Device device)
    : whole_(whole),
      split_(std::move(split)),
      mesh_(mesh),
      device_(device),
      own_(split_.part(mesh.pipeline().rank(), mesh.tensor().rank())),
      used_(own_->layout().entries.size()) {}

Result<void> ModelPart::connect(train::Arrays& arrays) {
  TESON_TRY(transports_, MeshTransports::connect(mesh_, arrays));
  return {};
}

Result<graph::StageGraphs> ModelPart::compile(const at::Tensor& input) {
  const graph::Target target = device_.is_cpu() ? graph::Target::cpu : graph::Target::gpu;
  TESON_TRY(graph::Graph captured, whole_.capture(input, /*training=*/true, target));
  TESON_TRY(
      const graph::Graph layers,
      split_.split_layers(std::move(captured), mesh_.context().rank(), mesh_.tensor().rank()));
  TESON_TRY(auto stage,
            split_.compile_stage(layers, mesh_.pipeline().rank(), *own_, whole_.settings()));
  std::set<std::string> with_gradient;
  for (const graph::Storage& storage : stage.backward.storages)
    if (storage.place == graph::Place::gradient) with_gradient.insert(storage.name);
  for (std::size_t i = 0; i < used_.size(); ++i)
    used_[i] = with_gradient.contains(own_->layout().entries[i].name) ? 1 : 0;
  return stage;
}

Result<graph::Graph> ModelPart::take_graph(const at::Tensor& input, PassKind kind) {
  if (kind == PassKind::evaluation)
    return fail(ErrorKind::invalid, "a part of a model cannot be evaluated");
  const std::vector<std::int64_t> shape = input.sizes().vec();
  if (!by_shape_.contains(shape)) {
    TESON_TRY(auto compiled, compile(input));
    by_shape_.emplace(shape, std::move(compiled));
  }
  graph::StageGraphs& stage = by_shape_.at(shape);
  return std::move(kind == PassKind::training ? stage.backward : stage.forward.value());
}

decltype(graph::ExecutorOptions::communicate) ModelPart::communicator() const {
  return [this](const graph::Node& node, const at::Tensor& input, const at::Tensor& result) {
    return transports_->communicate(node, input, result);
  };
}

// A send may wait for its receive. So while the pipeline is full, a stage takes a gradient before
// it sends the newest activations, which is the order in which the next stage expects them.
Result<void> ModelPart::begin(const at::Tensor& input, PassKind kind, graph::Executor& executor) {
  if (kind == PassKind::training && mesh_.later_stages() > 0) {
    const Microbatch& oldest = in_flight_.front();
    executor.bind_saved(bytes_of(oldest.saved));
    TESON_TRY_VOID(transports_->receive(1, bytes_of(oldest.saved), oldest.transfers->gradients_in));
    return std::ssize(in_flight_) > mesh_.later_stages() ? send_newest() : Result<void>();
  }
  const graph::StageTransfers& transfers = by_shape_.at(input.sizes().vec()).transfers;
  std::erase_if(spare_,
                [&](const at::Tensor& each) { return each.numel() < transfers.saved_bytes; });
  if (spare_.empty())
    spare_.push_back(at::empty({transfers.saved_bytes}, at::device(device_).dtype(at::kByte)));
  const Microbatch& newest =
      in_flight_.emplace_back(Microbatch{&transfers, std::move(spare_.back())});
  spare_.pop_back();
  executor.bind_saved(bytes_of(newest.saved));
  return transports_->receive(-1, bytes_of(newest.saved), transfers.activations_in);
}

Result<void> ModelPart::end(PassKind kind) {
  if (kind == PassKind::stage_forward)
    return std::ssize(in_flight_) > mesh_.later_stages() ? Result<void>() : send_newest();
  const Microbatch oldest = std::move(in_flight_.front());
  in_flight_.pop_front();
  spare_.push_back(oldest.saved);
  return transports_->send(-1, bytes_of(oldest.saved), oldest.transfers->gradients_out);
}

Result<void> ModelPart::send_newest() const {
  return transports_->send(1, bytes_of(in_flight_.back().saved),
                           in_flight_.back().transfers->activations_out);
}

}  // namespace teson::engine
