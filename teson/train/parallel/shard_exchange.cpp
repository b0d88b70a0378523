#include "teson/train/parallel/shard_exchange.h"

#include <utility>

#include "teson/train/parallel/socket_transport.h"

namespace teson::train {
namespace {

Result<void> run_stages(Transport& transport, const std::vector<Exchange>& stages) {
  for (const Exchange& stage : stages)
    TESON_TRY_VOID(transport.run(stage));
  return {};
}

}  // namespace

Result<std::unique_ptr<ShardExchange>> ShardExchange::connect(const Group& group, Arrays& arrays) {
  auto exchange = std::make_unique<ShardExchange>();
  comm::Communicator& ranks = group.ranks();
  TransportOptions options;
  options.on_broken = [&ranks](const Error& error, int) { ranks.abort(error); };
  exchange->sockets_ = socket_transport(ranks);
  TESON_TRY(exchange->device_, arrays.connect(ranks, options));
  exchange->stream_ = arrays.open_side_stream();
  return exchange;
}

Result<void> ShardExchange::start(std::vector<Exchange> on_host,
                                  const std::vector<Exchange>& on_device) {
  if (!on_host.empty()) {
    thread_ = Thread("teson-shards", [this, stages = std::move(on_host)] {
      sent_ = run_stages(*sockets_, stages);
    });
  }
  if (on_device.empty()) return {};
  // Host staging uses the same sockets.
  TESON_TRY_VOID(wait());
  is_queued_ = true;
  stream_->mark();
  return stream_->run([&] { return run_stages(*device_, on_device); });
}

Result<void> ShardExchange::wait() {
  if (thread_.joinable()) thread_.join();
  TESON_TRY_VOID(sent_);
  return std::exchange(is_queued_, false) ? stream_->join(*device_) : Result<void>();
}

}  // namespace teson::train
