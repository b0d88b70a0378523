#include "teson/engine/device/device_store.h"

#include <functional>
#include <utility>
#include <vector>

#include <ATen/ops/zeros.h>
#include <c10/core/CachingDeviceAllocator.h>

#include "teson/base/hash.h"
#include "teson/base/log.h"
#include "teson/cuda/claims.h"
#include "teson/engine/device/collective_stream.h"
#include "teson/engine/device/device_arrays.h"
#include "teson/engine/device/device_buckets.h"
#include "teson/engine/device/torch_calls.h"
#include "teson/engine/devices.h"
#include "teson/engine/flat_parameters.h"
#include "teson/engine/torch_error.h"
#include "teson/plan/blocks.h"
#include "teson/plan/gpu_memory.h"
#include "teson/train/sharding/pass_experts.h"
#include "teson/train/state/gradient_buffer.h"

namespace teson::engine {
namespace {

// With several microbatches a lane's whole gradient has to stay, to keep the order of sums.
plan::Sharding make_transient(plan::Sharding sharding, const train::Model& model, job::Share share,
                              int microbatches, const std::vector<std::int64_t>& frozen_cuts) {
  sharding.transient_weights = share == job::Share::weights;
  sharding.transient_gradients = microbatches == 1;
  if (sharding.transient_weights) sharding.add_frozen(frozen_cuts);
  if (!sharding.prefetch) {
    sharding.prefetch =
        plan::default_gpu_window(model.parameters(), plan::prefetch_window(sharding.cuts, {}));
  }
  return sharding;
}

class DeviceStore final : public train::ParameterStore {
 public:
  using Piece = train::Shards::Piece;

  DeviceStore(const train::StoreParts& parts, c10::Device device, int microbatches,
              std::unique_ptr<CollectiveStream> stream);

  float* master(const Piece& piece) const override {
    return master_.mutable_data_ptr<float>() + (is_master_whole() ? piece.begin : piece.place);
  }
  Result<void> initialize() override;
  Result<void> weights_changed() override;
  Result<void> visit(const train::FlatEntry& entry, const Visit& show) override;
  Result<train::PassResult> add_gradient(const train::Microbatch& microbatch,
                                         float* shard) override {
    return run({microbatch, shard, {}}, train::PassKind::training);
  }
  Result<void> forward(const data::Batch& batch) override {
    return run({{batch}, nullptr, {}}, train::PassKind::stage_forward).map([](const auto&) {});
  }
  Result<float> trial(const data::Batch& batch, std::span<std::uint64_t> digests) override;
  plan::SumPlacement place_sums(const job::Config& config) const override;

 private:
  using Kind = plan::BucketStep;
  struct Pass {
    train::Microbatch microbatch;
    float* shard;                      // null in a forward pass
    std::span<std::uint64_t> digests;  // empty unless it is a trial
  };

  Result<train::PassResult> run(const Pass& pass, train::PassKind kind);
  Result<train::PassResult> run_sharded(const Pass& pass, train::PassCall call);
  Result<void> carry_out(const Pass& pass, Kind kind, std::size_t bucket, const at::Tensor& slot);
  void digest(std::size_t bucket, const at::Tensor& gradient,
              std::span<std::uint64_t> digests) const;
  std::uint64_t digest_in_fp32(const at::Tensor& values) const;
  void log_memory();
  train::PassExperts::Weights own_weights(const Piece& piece, bool is_frozen) const;

  std::int64_t elements() const { return model_.layout().elements; }
  std::size_t shard_elements() const { return pieces_.back().place + pieces_.back().elements; }
  bool is_master_whole() const { return master_.numel() == elements(); }
  at::Tensor view(const float* data, std::size_t count) const {
    return tensor_at(device_, data, {static_cast<std::int64_t>(count)});
  }
  at::Tensor master_of(const Piece& piece) const { return view(master(piece), piece.elements); }
  at::Tensor frozen_of(const Piece& piece) const {
    return frozen_.narrow(0, static_cast<std::int64_t>(piece.place),
                          static_cast<std::int64_t>(piece.elements));
  }

  train::StoreParts parts_;
  const train::Model& model_;
  c10::Device device_;
  std::unique_ptr<CollectiveStream> stream_;            // null in a group of one rank
  bool asks_for_buckets_ = false, is_planned_ = false;  // of the pass
  plan::Sharding sharding_;
  std::vector<Piece> pieces_;         // by bucket
  at::Tensor master_;                 // fp32: the shard, or a whole array that contains it
  at::Tensor weights_;                // whole, as passes read them; or undefined
  std::vector<Piece> frozen_pieces_;  // by frozen bucket; none unless they are transient
  at::Tensor frozen_;                 // their shard, or else all frozen weights
  train::Array gradient_;             // whole, of the running lane; or null
  std::vector<bool> is_stale_;        // by bucket: other ranks' parts of weights_
  std::unique_ptr<train::PassExperts> experts_;  // null without expert parallelism
  std::int64_t logged_peak_ = 0;
};

DeviceStore::DeviceStore(const train::StoreParts& parts, c10::Device device, int microbatches,
                         std::unique_ptr<CollectiveStream> stream)
    : parts_(parts),
      model_(parts.engine.model()),
      device_(device),
      stream_(std::move(stream)),
      sharding_{.cuts = parts.shards.buckets(),
                .prefetch = parts.prefetch,
                .shard_cuts = parts.shards.earliest_places()},
      pieces_(parts.shards.pieces(parts.group.rank())),
      is_stale_(pieces_.size(), true) {
  const train::Gathers gathers = parts.engine.pass().traits().gathers;
  is_planned_ = gathers == train::Gathers::as_planned;
  // Under ZeRO-1 a Python model runs without hooks, as it does on a CPU.
  asks_for_buckets_ =
      stream_ &&
      (is_planned_ || (gathers == train::Gathers::on_demand && parts.share != job::Share::update));
  if (asks_for_buckets_) {
    sharding_ = make_transient(
        sharding_, model_, parts.share, microbatches,
        parts.frozen_shards ? parts.frozen_shards->buckets() : std::vector<std::int64_t>());
  }
  if (stream_ && !sharding_.transient_gradients)
    gradient_ = parts.arrays.allocate(static_cast<std::size_t>(elements()));
  const auto zeros = [&](auto count, job::Compute dtype) {
    return at::zeros({static_cast<std::int64_t>(count)},
                     at::device(device).dtype(scalar_type(dtype)));
  };
  const train::Model::Dtypes& dtypes = model_.dtypes();
  const std::int64_t frozen = model_.frozen_layout().elements;
  if (sharding_.frozen_buckets > 0) {
    frozen_pieces_ = parts.frozen_shards->pieces(parts.group.rank());
    frozen_ = zeros(frozen_pieces_.back().place + frozen_pieces_.back().elements, dtypes.frozen);
  }
  if (!sharding_.transient_weights) {
    // A graph's slots are aligned as if the frozen weights followed the trained ones in one array.
    const at::Tensor whole = zeros(elements() + (is_planned_ ? frozen : 0), dtypes.trained);
    weights_ = whole.narrow(0, 0, elements());
    if (frozen > 0)
      frozen_ = is_planned_ ? whole.slice(0, elements()) : zeros(frozen, dtypes.frozen);
  }
  master_ = weights_.defined() && weights_.scalar_type() == at::kFloat
                ? weights_
                : zeros(shard_elements(), job::Compute::fp32);
}

train::PassExperts::Weights DeviceStore::own_weights(const Piece& piece, bool is_frozen) const {
  const at::Tensor own = is_frozen ? frozen_of(piece) : master_of(piece);
  return {own.const_data_ptr(), own.itemsize()};
}

Result<void> DeviceStore::initialize() {
  try {
    TESON_TRY(experts_, train::PassExperts::connect(
                            parts_, std::bind_front(&DeviceStore::own_weights, this)));
    for (const Piece& piece : pieces_)
      TESON_TRY_VOID(
          copy_initial(model_, static_cast<std::int64_t>(piece.begin), master_of(piece)));
    model_.clear(0, elements());  // a model without a Draw has kept its values on the host
    for (const Piece& piece : frozen_pieces_) {
      TESON_TRY_VOID(copy_initial(model_, elements() + static_cast<std::int64_t>(piece.begin),
                                  frozen_of(piece)));
    }
    if (!frozen_.defined() || !frozen_pieces_.empty()) return {};
    return copy_initial(model_, elements(), frozen_);
  } catch (const std::exception& error) {
    return from_torch("loading the initial weights", error);
  }
}

// `teson devices --bench` reads this line.
void DeviceStore::log_memory() {
  if (log_level() > LogLevel::info) return;
  c10::DeviceAllocator& allocator = *c10::getDeviceAllocator(device_.type());
  const std::int64_t peak = allocator.getDeviceStats(device_.index()).allocated_bytes[0].peak;
  if (peak <= std::exchange(logged_peak_, peak)) return;
  const auto [free, total] = allocator.getMemoryInfo(device_.index());
  log_info("device", "peak memory: {} bytes of tensors; {} of the GPU's {} are taken", peak,
           total - free, total);
}

plan::SumPlacement DeviceStore::place_sums(const job::Config& config) const {
  c10::DeviceAllocator& allocator = *c10::getDeviceAllocator(device_.type());
  const std::int64_t peak = allocator.getDeviceStats(device_.index()).allocated_bytes[0].peak;
  const auto total = static_cast<double>(allocator.getMemoryInfo(device_.index()).second);
  // A budget above the GPU's size lets a job past the plan's check, but makes no room.
  const double budget =
      config.train.memory_budget.value_or(total / cuda::workers_on(gpu_of(device_).runtime));
  return plan::place_sums(config, elements(), peak, std::min(budget, total));
}

Result<void> DeviceStore::weights_changed() {
  log_memory();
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
      TESON_TRY_VOID(
          stream_->all_gather(parts_.shards, view(chunk, values.size()), begin, master_of(own)));
      TESON_TRY_VOID(stream_->wait_all_gather());
      TESON_TRY_VOID(stream_->drain());
    }
    parts_.arrays.read(chunk, values);
    show(values);
  }
  // A rank that has aborted may have sent garbage.
  return parts_.group.agree({});
}

Result<float> DeviceStore::trial(const data::Batch& batch, std::span<std::uint64_t> digests) {
  // With the size of a lane's buffer, the caching allocator reuses it for the first lane.
  const train::GradientBuffer buffer(
      parts_.arrays, shard_elements(),
      parts_.engine.pass().traits().reports_use ? digests.size() : 0);
  const train::Array gradient = parts_.arrays.allocate(buffer.elements());
  TESON_TRY(const auto result, run({{batch}, gradient.get(), digests}, train::PassKind::training));
  if (!stream_) digest(0, view(gradient.get(), shard_elements()), digests);
  // Garbage from a rank that has aborted must not count against the model.
  TESON_TRY_VOID(parts_.group.agree({}));
  return result.loss;
}

Result<train::PassResult> DeviceStore::run(const Pass& pass, train::PassKind kind) {
  const bool training = kind == train::PassKind::training;
  try {
    train::PassCall call{
        .batch = pass.microbatch.batch, .kind = kind, .is_trial = !pass.digests.empty()};
    if (weights_.defined()) call.weights = {bytes_of(weights_), bytes_of(frozen_)};
    if (training) call.gradient = stream_ ? gradient_.get() : pass.shard;
    if (call.gradient != nullptr && pass.microbatch.first)
      parts_.arrays.clear(call.gradient, static_cast<std::size_t>(elements()));
    if (stream_) return run_sharded(pass, call);
    // From its first report on, a pass must not block the host, which only a graph can promise.
    if (is_planned_) call.listener = pass.microbatch.listener;
    return parts_.engine.pass().run(call);
  } catch (const std::exception& error) {
    return from_torch(training ? "forward and backward pass" : "forward pass", error);
  }
}

Result<train::PassResult> DeviceStore::run_sharded(const Pass& pass, train::PassCall call) {
  DeviceBuckets buckets(model_, device_, sharding_,
                        std::bind_front(&DeviceStore::carry_out, this, pass));
  call.transport = &stream_->transport();
  if (pass.shard != nullptr) call.shard = {pass.shard, shard_elements()};
  if (asks_for_buckets_) {
    call.buckets = &buckets;
    call.sharding = &sharding_;
    call.experts = experts_.get();
  }
  if (experts_) experts_->begin(pass.microbatch, call.is_trial ? nullptr : pass.shard);
  const std::size_t unasked = asks_for_buckets_ ? 0 : pieces_.size();
  for (std::size_t bucket = 0; bucket < unasked; ++bucket)
    TESON_TRY_VOID(buckets.gather({&bucket, 1}, std::nullopt));
  TESON_TRY(const train::PassResult result, parts_.engine.pass().run(call));
  if (is_planned_) return result;
  for (std::size_t bucket = 0; bucket < unasked; ++bucket)
    TESON_TRY_VOID(buckets.scatter(bucket));
  TESON_TRY_VOID(buckets.finish());
  TESON_TRY_VOID(stream_->drain());
  return result;
}

Result<void> DeviceStore::carry_out(const Pass& pass, Kind kind, std::size_t bucket,
                                    const at::Tensor& slot) {
  if (bucket >= pieces_.size()) {
    if (kind == Kind::wait_all_gather) return stream_->wait_all_gather();
    if (kind != Kind::all_gather) return {};
    const auto begin = static_cast<std::size_t>(sharding_.cuts[bucket] - elements());
    const Piece& own = frozen_pieces_[bucket - pieces_.size()];
    return stream_->all_gather(*parts_.frozen_shards, slot, begin, frozen_of(own));
  }
  const std::int64_t first = sharding_.cuts[bucket], count = sharding_.elements(bucket);
  const auto begin = static_cast<std::size_t>(first);
  const Piece& own = pieces_[bucket];
  const bool gathers = slot.defined() || is_stale_[bucket], scatters = pass.microbatch.last;
  if (kind == Kind::all_gather && gathers) {
    if (slot.defined()) return stream_->all_gather(parts_.shards, slot, begin, master_of(own));
    return stream_->all_gather(parts_.shards, weights_.narrow(0, first, count), begin, {});
  }
  if (kind == Kind::reduce_scatter && scatters) {
    const at::Tensor gradient =
        slot.defined() ? slot : view(gradient_.get() + begin, static_cast<std::size_t>(count));
    if (!pass.digests.empty()) {
      TESON_TRY_VOID(stream_->drain());
      digest(bucket, gradient, pass.digests);
    }
    return stream_->reduce_scatter(gradient, begin, view(pass.shard + own.place, own.elements));
  }
  if (kind == Kind::wait_all_gather && gathers) TESON_TRY_VOID(stream_->wait_all_gather());
  if (kind == Kind::wait_all_gather) is_stale_[bucket] = false;
  if (kind == Kind::wait_reduce_scatter && scatters) return stream_->wait_reduce_scatter();
  return {};
}

// The history begins with these digests, so they must not depend on a bucket's type.
std::uint64_t DeviceStore::digest_in_fp32(const at::Tensor& values) const {
  if (values.scalar_type() == at::kFloat)
    return train::digest_of(
        parts_.arrays, {values.const_data_ptr<float>(), static_cast<std::size_t>(values.numel())});
  const std::span<const float> scratch = stream_->scratch();
  std::vector<std::uint64_t> digests;
  for (const at::Tensor& part : values.split(std::ssize(scratch))) {
    const auto wide = scratch.first(static_cast<std::size_t>(part.numel()));
    view(wide.data(), wide.size()).copy_(part);
    const auto blocks = train::chunks_of(wide, train::flat_block);
    digests.resize(digests.size() + blocks.size());
    parts_.arrays.digest(blocks, std::span(digests).last(blocks.size()));
  }
  return hash64(std::as_bytes(std::span(digests)));
}

void DeviceStore::digest(std::size_t bucket, const at::Tensor& gradient,
                         std::span<std::uint64_t> digests) const {
  const std::vector<std::int64_t>& cuts = parts_.shards.buckets();
  for (std::size_t i = 0; i < digests.size(); ++i) {
    const train::FlatEntry& entry = model_.layout().entries[i];
    if (entry.offset < cuts[bucket] || entry.offset >= cuts[bucket + 1]) continue;
    digests[i] = digest_in_fp32(gradient.narrow(0, entry.offset - cuts[bucket], entry.elements));
  }
}

}  // namespace

Result<std::unique_ptr<train::ParameterStore>> device_store(const train::StoreParts& parts,
                                                            c10::Device device, int microbatches) {
  try {
    std::unique_ptr<CollectiveStream> stream;
    if (parts.group.size() > 1) {
      TESON_TRY(stream, CollectiveStream::open(parts, device));
    }
    return std::make_unique<DeviceStore>(parts, device, microbatches, std::move(stream));
  } catch (const std::exception& error) {
    return from_torch("allocating the weights", error);
  }
}

std::optional<plan::Sharding> sharding_of(const job::Config& config, const train::Model& model) {
  const job::ClusterSection& cluster = config.cluster;
  if (cluster.sharding_degree() == 1) return std::nullopt;
  const train::Shards shards(model.layout(),
                             model.layout().buckets(cluster.buckets, cluster.bucket_mb),
                             cluster.sharding_degree());
  plan::Sharding sharding{.cuts = shards.buckets(),
                          .prefetch = plan::parameters_in(cluster.prefetch_mb)};
  // Muon's matrices stay whole, so the plan cannot count on room in every rank's shard.
  if (config.optimizer.method != job::Method::muon) sharding.shard_cuts = shards.earliest_places();
  return make_transient(std::move(sharding), model, cluster.share, config.batch.microbatches,
                        model.frozen_layout().buckets(cluster.buckets, cluster.bucket_mb));
}

}  // namespace teson::engine
