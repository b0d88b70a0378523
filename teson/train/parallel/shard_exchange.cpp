#include "teson/train/parallel/shard_exchange.h"

#include <algorithm>
#include <string>
#include <utility>

#include "teson/base/host_name.h"
#include "teson/train/parallel/socket_transport.h"
#include "teson/train/parallel/transport_watchdog.h"

namespace teson::train {
namespace {

// A device pays for each launch, and a CPU for each miss of its cache.
constexpr std::size_t device_scratch_max = 32 << 20, host_scratch_max = 1 << 20;

// Carries a collective of one line, whose ranks it numbers from 0.
class LineTransport final : public Transport {
 public:
  LineTransport(Transport& all, int line, int lines) : all_(all), line_(line), lines_(lines) {}

  std::string name() const override { return all_.name(); }
  Result<void> wait() override { return all_.wait(); }
  Result<void> run(const Exchange& exchange) override {
    Exchange renumbered = exchange;
    for (auto* const transfers : {&renumbered.sends, &renumbered.receives}) {
      for (Exchange::Transfer& each : *transfers)
        each.peer = each.peer * lines_ + line_;
    }
    return all_.run(renumbered);
  }

  std::vector<RootedArray> renumbered(std::vector<RootedArray> arrays) const {
    for (RootedArray& array : arrays)
      array.root /= lines_;
    return arrays;
  }

 private:
  Transport& all_;
  int line_, lines_;
};

}  // namespace

bool ShardExchange::Transfers::empty() const {
  return direct.sends.empty() && direct.receives.empty() && broadcasts.empty() &&
         reductions.empty() && line_broadcasts.empty() && line_reductions.empty() &&
         last.sends.empty() && last.receives.empty();
}

Result<std::unique_ptr<ShardExchange>> ShardExchange::connect(const Group& group, Arrays& arrays,
                                                              int lines) {
  auto exchange = std::make_unique<ShardExchange>();
  comm::Communicator& ranks = group.ranks();
  TESON_TRY(const auto hosts, group.gather_texts(host_name()));
  exchange->mesh_ = ShardMesh::of(ranks.rank(), hosts);
  exchange->arrays_ = &arrays;
  exchange->lines_ = lines;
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
  TESON_TRY_VOID(reduce(transport, *arrays_, mesh_, transfers.reductions,
                        {scratch_.memory.get(), scratch_.elements}));
  if (lines_ == 1) return {};
  LineTransport line(transport, mesh_.rank % lines_, lines_);
  const ShardMesh mesh{mesh_.rank / lines_, mesh_.size / lines_,
                       std::max(mesh_.per_node / lines_, 1)};
  TESON_TRY_VOID(broadcast(line, mesh, line.renumbered(transfers.line_broadcasts)));
  TESON_TRY_VOID(reduce(line, *arrays_, mesh, line.renumbered(transfers.line_reductions),
                        {line_scratch_.memory.get(), line_scratch_.elements}));
  return transport.run(transfers.last);
}

void ShardExchange::reserve(Scratch& scratch, const std::vector<RootedArray>& reductions) const {
  if (reductions.empty()) return;
  const std::size_t padding = rooted_alignment * static_cast<std::size_t>(mesh_.size);
  std::size_t wanted = 4 * padding;
  for (const RootedArray& array : reductions)
    wanted += array.data.size() + padding + rooted_alignment;
  wanted = std::min(wanted, arrays_->on_device() ? device_scratch_max : host_scratch_max);
  if (wanted <= scratch.elements) return;
  scratch.memory.reset();
  scratch = {arrays_->allocate(wanted), wanted};
}

Result<void> ShardExchange::start(Transfers on_host, const Transfers& on_device) {
  const Transfers& of_arrays = arrays_->on_device() ? on_device : on_host;
  reserve(scratch_, of_arrays.reductions);
  reserve(line_scratch_, of_arrays.line_reductions);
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
