#include "teson/engine/device/device_store.h"

#include <utility>
#include <vector>

#include <ATen/ops/zeros.h>
#include <ATen/record_function.h>

#include "teson/engine/device/collective_stream.h"
#include "teson/engine/device/device_arrays.h"
#include "teson/train/state/gradient_buffer.h"

namespace teson::engine {
namespace {

class DeviceStore final : public train::ParameterStore {
 public:
  using Piece = train::Shards::Piece;

  DeviceStore(const train::StoreParts& parts, TorchEngine& engine,
              std::unique_ptr<DevicePass> graph, std::unique_ptr<CollectiveStream> stream);

  float* master(const Piece& piece) const override {
    return master_.mutable_data_ptr<float>() + (is_master_whole() ? piece.begin : piece.place);
  }
  Result<void> initialize() override;
  Result<void> weights_changed() override;
  Result<void> visit(const train::FlatEntry& entry, const Visit& show) override;
  Result<float> add_gradient(const train::Microbatch& microbatch, float* shard) override {
    return run({microbatch, shard, {}});
  }
  Result<void> forward(const data::Batch& batch) override;
  Result<float> trial(const data::Batch& batch, std::span<std::uint64_t> digests) override;

 private:
  using Kind = graph::Collective::Kind;
  struct Pass {
    train::Microbatch microbatch;
    float* shard;                      // null if the sum is not wanted
    std::span<std::uint64_t> digests;  // empty unless it is a trial
  };

  Result<float> run(const Pass& pass);
  Result<float> run_graph(const Pass& pass, float* gradient);
  Result<float> run_eagerly(const Pass& pass, float* gradient);
  Result<void> carry_out(const Pass& pass, Kind kind, std::size_t bucket, const at::Tensor& slot);
  Result<void> gather_frozen(std::size_t bucket, const at::Tensor& slot);
  void digest(std::size_t bucket, const float* gradient, std::span<std::uint64_t> digests) const;

  std::int64_t elements() const { return engine_.layout().elements; }
  bool is_master_whole() const { return master_.numel() == elements(); }
  at::Tensor view(const float* data, std::size_t count) const {
    return tensor_at(engine_.device(), data, {static_cast<std::int64_t>(count)});
  }
  at::Tensor master_of(const Piece& piece) const { return view(master(piece), piece.elements); }
  at::Tensor frozen_of(const Piece& piece) const {
    return frozen_.narrow(0, static_cast<std::int64_t>(piece.place),
                          static_cast<std::int64_t>(piece.elements));
  }

  train::StoreParts parts_;
  TorchEngine& engine_;
  std::unique_ptr<DevicePass> graph_;
  std::unique_ptr<CollectiveStream> stream_;  // null in a group of one rank
  std::vector<Piece> pieces_;                 // by bucket
  at::Tensor master_;                         // fp32: the shard, or a whole array that contains it
  at::Tensor weights_;                        // whole, as passes read them; or undefined
  std::vector<Piece> frozen_pieces_;          // by frozen bucket; none unless they are transient
  at::Tensor
      frozen_;  // the shard of the frozen weights, or the end of weights_ if that has them all
  train::Array gradient_;       // whole, of the running lane; or null
  std::vector<bool> is_stale_;  // by bucket: other ranks' parts of weights_
};

DeviceStore::DeviceStore(const train::StoreParts& parts, TorchEngine& engine,
                         std::unique_ptr<DevicePass> graph,
                         std::unique_ptr<CollectiveStream> stream)
    : parts_(parts),
      engine_(engine),
      graph_(std::move(graph)),
      stream_(std::move(stream)),
      pieces_(parts.shards.pieces(parts.group.rank())),
      is_stale_(pieces_.size(), true) {
  if (stream_ && !(graph_ && graph_->has_transient_gradients()))
    gradient_ = parts.arrays.allocate(static_cast<std::size_t>(elements()));
  const at::Tensor& modules = engine.parameters().compute_tensor();
  if (!graph_) {
    master_ = view(engine.weights(), static_cast<std::size_t>(elements()));
    weights_ = modules;
    return;
  }
  const at::TensorOptions options = modules.options().device(engine.device());
  const std::int64_t frozen = engine.frozen() ? engine.frozen()->layout.elements : 0;
  if (!graph_->has_transient_weights()) {
    weights_ = at::zeros({elements() + frozen}, options);
    frozen_ = weights_.narrow(0, elements(), frozen);
  } else if (frozen > 0) {
    frozen_pieces_ = parts.frozen_shards->pieces(parts.group.rank());
    const Piece& last = frozen_pieces_.back();
    frozen_ = at::zeros({static_cast<std::int64_t>(last.place + last.elements)},
                        options.dtype(graph_->frozen_type().value_or(modules.scalar_type())));
  }
  const auto shard = static_cast<std::int64_t>(pieces_.back().place + pieces_.back().elements);
  master_ = weights_.defined() && weights_.scalar_type() == at::kFloat
                ? weights_.narrow(0, 0, elements())
                : at::zeros({shard}, options.dtype(at::kFloat));
}

Result<void> DeviceStore::initialize() {
  try {
    for (const Piece& piece : pieces_)
      engine_.parameters().copy_initial(static_cast<std::int64_t>(piece.begin), master_of(piece));
    if (engine_.frozen() == nullptr) return {};
    const FrozenParameters& frozen = *engine_.parameters().frozen();
    if (frozen_pieces_.empty()) frozen.copy_values(0, frozen_);
    for (const Piece& piece : frozen_pieces_)
      frozen.copy_values(static_cast<std::int64_t>(piece.begin), frozen_of(piece));
    return {};
  } catch (const std::exception& error) {
    return from_torch("loading the initial weights", error);
  }
}

Result<void> DeviceStore::weights_changed() {
  is_stale_.assign(pieces_.size(), true);
  if (!weights_.defined() || weights_.scalar_type() == at::kFloat) return {};
  for (const Piece& piece : pieces_) {
    const at::Tensor own = master_of(piece);
    weights_.narrow(0, static_cast<std::int64_t>(piece.begin), own.numel()).copy_(own);
  }
  return {};
}

Result<void> DeviceStore::visit(const train::FlatEntry& entry, const Visit& show) {
  std::size_t at_once = 64 * train::flat_block;
  if (stream_) at_once = std::min(at_once, stream_->scratch().size());
  const auto end = static_cast<std::size_t>(entry.offset + entry.elements);
  std::vector<float> values;
  for (auto begin = static_cast<std::size_t>(entry.offset); begin < end; begin += at_once) {
    values.resize(std::min(at_once, end - begin));
    const Piece own = parts_.shards.piece(parts_.group.rank(), begin, begin + values.size());
    const float* const chunk = stream_ ? stream_->scratch().data() : master(own);
    if (stream_) {
      TESON_TRY_VOID(stream_->all_gather(view(chunk, values.size()), begin, master_of(own)));
      stream_->wait_all_gather();
      TESON_TRY_VOID(stream_->drain());
    }
    parts_.arrays.read(chunk, values);
    show(values);
  }
  // A rank that has aborted may have sent garbage.
  return parts_.group.agree({});
}

Result<float> DeviceStore::trial(const data::Batch& batch, std::span<std::uint64_t> digests) {
  if (stream_) {
    TESON_TRY(const float loss, run({{batch}, nullptr, digests}));
    // Garbage from a rank that has aborted must not count against the model.
    TESON_TRY_VOID(parts_.group.agree({}));
    return loss;
  }
  // With the size of a lane's buffer, the caching allocator reuses it for the first lane.
  const train::GradientBuffer buffer(parts_.arrays, pieces_.front().elements,
                                     engine_.used().size());
  const train::Array gradient = parts_.arrays.allocate(buffer.elements());
  TESON_TRY(const float loss, run({{batch}, gradient.get(), digests}));
  digest(0, gradient.get(), digests);
  return loss;
}

Result<void> DeviceStore::forward(const data::Batch& batch) {
  try {
    RECORD_USER_SCOPE("teson::pass");
    const Pass pass{{batch}, nullptr, {}};
    return graph_->enqueue_forward(batch, weights_.defined() ? weights_.const_data_ptr() : nullptr,
                                   [&](const graph::Collective& node, const at::Tensor& slot) {
                                     return carry_out(pass, node.kind, node.bucket, slot);
                                   });
  } catch (const std::exception& error) {
    return from_torch("forward pass", error);
  }
}

Result<float> DeviceStore::run(const Pass& pass) {
  try {
    float* const gradient = stream_ ? gradient_.get() : pass.shard;
    if (gradient != nullptr && pass.microbatch.first)
      parts_.arrays.clear(gradient, static_cast<std::size_t>(elements()));
    return graph_ ? run_graph(pass, gradient) : run_eagerly(pass, gradient);
  } catch (const std::exception& error) {
    return from_torch("forward and backward pass", error);
  }
}

Result<float> DeviceStore::run_graph(const Pass& pass, float* gradient) {
  train::GradientListener* const listener = stream_ ? nullptr : pass.microbatch.listener;
  const auto enqueue = [&] {
    // Over NCCL, the host never waits for the device within teson::pass.
    const char* const scope = graph_->synchronizes() ? "teson::eager_pass" : "teson::pass";
    RECORD_USER_SCOPE(pass.digests.empty() ? scope : "teson::trial");
    const void* const weights = weights_.defined() ? weights_.const_data_ptr() : nullptr;
    if (listener != nullptr)
      return graph_->enqueue_and_report(pass.microbatch.batch, weights, gradient, *listener);
    return graph_->enqueue(pass.microbatch.batch, weights, gradient,
                           [&](const graph::Collective& node, const at::Tensor& slot) {
                             return carry_out(pass, node.kind, node.bucket, slot);
                           });
  };
  TESON_TRY(const at::Tensor loss, enqueue());
  TESON_TRY_VOID(graph_->drain(stream_ ? &stream_->transport() : nullptr));
  if (listener != nullptr) listener->on_queued();
  return loss.item<float>();
}

Result<float> DeviceStore::run_eagerly(const Pass& pass, float* gradient) {
  const auto for_all_buckets = [&](Kind start, Kind wait) -> Result<void> {
    if (!stream_) return {};
    for (std::size_t bucket = 0; bucket < pieces_.size(); ++bucket) {
      TESON_TRY_VOID(carry_out(pass, start, bucket, {}));
      TESON_TRY_VOID(carry_out(pass, wait, bucket, {}));
    }
    return stream_->drain();
  };
  TESON_TRY_VOID(for_all_buckets(Kind::all_gather, Kind::wait_all_gather));
  TESON_TRY(const float loss, engine_.add_gradient(pass.microbatch.batch, gradient));
  TESON_TRY_VOID(for_all_buckets(Kind::reduce_scatter, Kind::wait_reduce_scatter));
  return loss;
}

Result<void> DeviceStore::carry_out(const Pass& pass, Kind kind, std::size_t bucket,
                                    const at::Tensor& slot) {
  if (bucket >= pieces_.size()) {
    if (kind == Kind::wait_all_gather) stream_->wait_all_gather();
    return kind == Kind::all_gather ? gather_frozen(bucket - pieces_.size(), slot) : Result<void>();
  }
  const std::int64_t first = parts_.shards.buckets()[bucket];
  const std::int64_t count = parts_.shards.buckets()[bucket + 1] - first;
  const auto begin = static_cast<std::size_t>(first);
  const Piece& own = pieces_[bucket];
  const bool gathers = slot.defined() || is_stale_[bucket], scatters = pass.microbatch.last;
  if (kind == Kind::all_gather && gathers) {
    return slot.defined() ? stream_->all_gather(slot, begin, master_of(own))
                          : stream_->all_gather(weights_.narrow(0, first, count), begin, {});
  }
  if (kind == Kind::reduce_scatter && scatters) {
    const at::Tensor gradient =
        slot.defined() ? slot : view(gradient_.get() + begin, static_cast<std::size_t>(count));
    if (pass.digests.empty())
      return stream_->reduce_scatter(gradient, begin, view(pass.shard + own.place, own.elements));
    TESON_TRY_VOID(stream_->drain());
    digest(bucket, gradient.const_data_ptr<float>(), pass.digests);
    return stream_->reduce_scatter(gradient, begin, {});
  }
  if (kind == Kind::wait_all_gather && gathers) stream_->wait_all_gather();
  if (kind == Kind::wait_all_gather) is_stale_[bucket] = false;
  if (kind == Kind::wait_reduce_scatter && scatters) stream_->wait_reduce_scatter();
  return {};
}

Result<void> DeviceStore::gather_frozen(std::size_t bucket, const at::Tensor& slot) {
  const train::Shards& shards = *parts_.frozen_shards;
  const auto begin = static_cast<std::size_t>(shards.buckets()[bucket]);
  return stream_->all_gather(slot,
                             shards.cuts(begin, begin + static_cast<std::size_t>(slot.numel())),
                             frozen_of(frozen_pieces_[bucket]));
}

void DeviceStore::digest(std::size_t bucket, const float* gradient,
                         std::span<std::uint64_t> digests) const {
  const std::vector<std::int64_t>& cuts = parts_.shards.buckets();
  for (std::size_t i = 0; i < digests.size(); ++i) {
    const train::FlatEntry& entry = engine_.layout().entries[i];
    if (entry.offset < cuts[bucket] || entry.offset >= cuts[bucket + 1]) continue;
    digests[i] = train::digest_of(parts_.arrays, {gradient + (entry.offset - cuts[bucket]),
                                                  static_cast<std::size_t>(entry.elements)});
  }
}

}  // namespace

Result<std::unique_ptr<train::ParameterStore>> device_store(const train::StoreParts& parts,
                                                            TorchEngine& engine,
                                                            std::unique_ptr<DevicePass> graph) {
  try {
    std::unique_ptr<CollectiveStream> stream;
    if (parts.group.size() > 1) {
      TESON_TRY(stream, CollectiveStream::open(parts, engine.device()));
    }
    return std::make_unique<DeviceStore>(parts, engine, std::move(graph), std::move(stream));
  } catch (const std::exception& error) {
    return from_torch("allocating the weights", error);
  }
}

}  // namespace teson::engine
