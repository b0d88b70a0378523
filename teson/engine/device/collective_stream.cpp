#include "teson/engine/device/collective_stream.h"

#include <utility>

#include <ATen/ops/_foreach_copy.h>
#include <ATen/record_function.h>
#include <c10/core/StreamGuard.h>

#include "teson/base/check.h"
#include "teson/base/host_name.h"
#include "teson/base/log.h"
#include "teson/engine/device/device_arrays.h"
#include "teson/engine/device/launch_window.h"
#include "teson/engine/devices.h"
#include "teson/plan/device_buffers.h"
#include "teson/profile/scope.h"

namespace teson::engine {
namespace {

// On the compute stream. Without NCCL, it also stands still while a collective is being started.
profile::Scope waiting_for(const char* collective) {
  return profile::Scope(profile::Label{.kind = profile::Kind::wait, .name = collective});
}

profile::Scope carrying(const char* collective, const at::Tensor& data) {
  return profile::Scope(profile::Label{.kind = profile::Kind::collective,
                                       .name = collective,
                                       .bytes = static_cast<std::int64_t>(data.nbytes())});
}

// Transports carry floats, and so bf16 in pairs.
std::vector<std::size_t> in_floats(std::vector<std::size_t> cuts, const at::Tensor& data) {
  for (std::size_t& cut : cuts) {
    TESON_CHECK(cut * data.itemsize() % sizeof(float) == 0, cut);
    cut = cut * data.itemsize() / sizeof(float);
  }
  return cuts;
}

// train::ShardCollectives::Widen. The number of launches does not grow with the pieces.
void widen_pairs(c10::Device device, std::span<const std::span<float>> pieces, float* into) {
  std::vector<at::Tensor> from, to;
  for (const std::span<float> pairs : pieces) {
    from.push_back(tensor_at(device, pairs.data(), {2 * std::ssize(pairs)}, at::kBFloat16));
    to.push_back(tensor_at(device, into, from.back().sizes()));
    into += 2 * pairs.size();
  }
  at::_foreach_copy_(to, from);
}

}  // namespace

Result<std::unique_ptr<CollectiveStream>> CollectiveStream::open(const train::StoreParts& parts,
                                                                 c10::Device device) {
  comm::Communicator& ranks = parts.group.ranks();
  TESON_TRY(const auto hosts, parts.group.gather_texts(host_name()));
  const auto mesh = train::ShardMesh::of(ranks.rank(), hosts);
  train::TransportOptions options = mesh.transport_options();
  options.on_broken = [&ranks](const Error& error, int) { ranks.abort(error); };
  TESON_TRY(auto transport, parts.arrays.connect(ranks, options));
  log_info("device", "{} shards, {} per node, over {}", mesh.size, mesh.per_node,
           transport->name());
  return std::unique_ptr<CollectiveStream>(
      new CollectiveStream(parts, device, std::move(transport), mesh));
}

CollectiveStream::CollectiveStream(const train::StoreParts& parts, c10::Device device,
                                   std::unique_ptr<train::Transport> transport,
                                   train::ShardMesh mesh)
    : shards_(parts.shards),
      rank_(static_cast<std::size_t>(mesh.rank)),
      host_waits_(parts.engine.pass().traits().gathers != train::Gathers::as_planned),
      stream_(c10::impl::VirtualGuardImpl(device.type())
                  .getStreamFromGlobalPool(device, /*isHighPriority=*/true)),
      transport_(std::move(transport)),
      collectives_(
          *transport_, parts.arrays, mesh,
          static_cast<std::size_t>(plan::receive_elements(parts.engine.layout().elements))) {}

Result<void> CollectiveStream::all_gather(const train::Shards& shards, const at::Tensor& data,
                                          std::size_t begin, const at::Tensor& own) {
  RECORD_USER_SCOPE("teson::all_gather");
  const profile::Scope starting = waiting_for("all-gather");
  follow_compute();
  const c10::StreamGuard on_own_stream(stream_);
  const profile::Scope scope = carrying("all-gather", data);
  const auto cuts = shards.cuts(begin, begin + static_cast<std::size_t>(data.numel()));
  if (own.defined()) own_part(data, cuts).copy_(own);
  // Unsharded fp32 weights hold the master shard itself.
  const bool is_copy = own.defined() || data.scalar_type() != at::kFloat;
  TESON_TRY_VOID(collectives_.all_gather(static_cast<float*>(data.mutable_data_ptr()),
                                         in_floats(cuts, data), is_copy));
  gathers_.emplace_back(stream_.device_type()).record(stream_);
  return {};
}

Result<void> CollectiveStream::wait_all_gather() {
  RECORD_USER_SCOPE("teson::wait_all_gather");
  const profile::Scope scope = waiting_for("all-gather");
  return wait_oldest(gathers_);
}

Result<void> CollectiveStream::reduce_scatter(const at::Tensor& data, std::size_t begin,
                                              const at::Tensor& sum) {
  RECORD_USER_SCOPE("teson::reduce_scatter");
  const profile::Scope starting = waiting_for("reduce-scatter");
  follow_compute();
  const c10::StreamGuard on_own_stream(stream_);
  const profile::Scope scope = carrying("reduce-scatter", data);
  const auto cuts = shards_.cuts(begin, begin + static_cast<std::size_t>(data.numel()));
  if (data.scalar_type() == at::kFloat) {
    TESON_TRY_VOID(collectives_.reduce_scatter(data.mutable_data_ptr<float>(), cuts));
    sum.copy_(own_part(data, cuts));
  } else {
    TESON_TRY_VOID(collectives_.reduce_scatter_bf16(
        static_cast<float*>(data.mutable_data_ptr()), in_floats(cuts, data),
        sum.mutable_data_ptr<float>(), std::bind_front(widen_pairs, data.device())));
  }
  scatters_.emplace_back(stream_.device_type()).record(stream_);
  return {};
}

Result<void> CollectiveStream::wait_reduce_scatter() {
  RECORD_USER_SCOPE("teson::wait_reduce_scatter");
  const profile::Scope scope = waiting_for("reduce-scatter");
  return wait_oldest(scatters_);
}

std::span<float> CollectiveStream::scratch() const {
  if (!scatters_.empty()) scatters_.back().block(current_stream(stream_.device()));
  return collectives_.scratch();
}

at::Tensor CollectiveStream::own_part(const at::Tensor& data,
                                      std::span<const std::size_t> cuts) const {
  return data.slice(0, static_cast<std::int64_t>(cuts[rank_]),
                    static_cast<std::int64_t>(cuts[rank_ + 1]));
}

void CollectiveStream::follow_compute() const {
  c10::Event queued(stream_.device_type());
  queued.record(current_stream(stream_.device()));
  queued.block(stream_);
}

Result<void> CollectiveStream::wait_oldest(std::deque<c10::Event>& events) const {
  const c10::Event oldest = std::move(events.front());
  events.pop_front();
  oldest.block(current_stream(stream_.device()));
  if (!host_waits_) return {};
  return wait_for_event(oldest, [this] { return transport_->check(); });
}

}  // namespace teson::engine
