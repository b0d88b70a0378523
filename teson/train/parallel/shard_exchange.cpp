#include "teson/train/parallel/shard_exchange.h"

#include <algorithm>
#include <utility>

#include "teson/base/host_name.h"
#include "teson/train/parallel/socket_transport.h"
#include "teson/train/parallel/transport_watchdog.h"

namespace teson::train {
namespace {

// A device pays for each launch, and a CPU for each miss of its cache.
constexpr std::size_t device_scratch_max = 32 << 20, host_scratch_max = 1 << 20;

}  // namespace

bool ShardExchange::Transfers::empty() const {
  return direct.sends.empty() && direct.receives.empty() && broadcasts.empty() &&
         reductions.empty();
}

Result<std::unique_ptr<ShardExchange>> ShardExchange::connect(const Group& group, Arrays& arrays) {
  auto exchange = std::make_unique<ShardExchange>();
  comm::Communicator& ranks = group.ranks();
  TESON_TRY(const auto hosts, group.gather_texts(host_name()));
  exchange->mesh_ = ShardMesh::of(ranks.rank(), hosts);
  exchange->arrays_ = &arrays;
  TransportOptions options;
  options.on_broken = [&ranks](const Error& error, int) { ranks.abort(error); };
  exchange->sockets_ = socket_transport(ranks);
  TESON_TRY(exchange->device_, arrays.connect(ranks, options));
  exchange->stream_ = arrays.open_side_stream();
  return exchange;
}

Result<void> ShardExchange::run(Transport& transport, const Transfers& transfers) {
  TESON_TRY_VOID(transport.run(transfers.direct));
  TESON_TRY_VOID(broadcast(transport, mesh_, transfers.broadcasts));
  return reduce(transport, *arrays_, mesh_, transfers.reductions,
                {scratch_.get(), scratch_elements_});
}

void ShardExchange::reserve_scratch(const Transfers& transfers) {
  std::size_t wanted = 0;
  for (const RootedArray& array : transfers.reductions)
    wanted += array.data.size() + rooted_alignment * static_cast<std::size_t>(mesh_.size);
  wanted = std::min(wanted, arrays_->on_device() ? device_scratch_max : host_scratch_max);
  if (wanted <= scratch_elements_) return;
  scratch_.reset();
  scratch_ = arrays_->allocate(wanted);
  scratch_elements_ = wanted;
}

Result<void> ShardExchange::start(Transfers on_host, const Transfers& on_device) {
  reserve_scratch(arrays_->on_device() ? on_device : on_host);
  if (!on_host.empty()) {
    thread_ = Thread("teson-shards",
                     [this, transfers = std::move(on_host)] { sent_ = run(*sockets_, transfers); });
  }
  if (on_device.empty()) return {};
  // Host staging uses the same sockets.
  if (thread_.joinable()) TESON_TRY_VOID(wait());
  const std::scoped_lock lock(device_mutex_);
  is_queued_ = true;
  stream_->mark();
  return stream_->run([&] { return run(*device_, on_device); });
}

Result<void> ShardExchange::wait() {
  if (thread_.joinable()) thread_.join();
  TESON_TRY_VOID(sent_);
  const std::scoped_lock lock(device_mutex_);
  return std::exchange(is_queued_, false) ? stream_->join(*device_) : Result<void>();
}

Result<void> ShardExchange::wait_on_stream() {
  if (!is_queued_ || thread_.joinable() || !device_->is_asynchronous()) return wait();
  if (!watchdog_.joinable()) watchdog_ = watch_transport(*device_, device_mutex_);
  return stream_->join(*sockets_);  // whose wait returns at once
}

}  // namespace teson::train
