#include "teson/train/parallel/activation_exchange.h"

#include <utility>

#include "teson/train/parallel/socket_transport.h"
#include "teson/train/parallel/transport_watchdog.h"

namespace teson::train {

Result<std::unique_ptr<ActivationExchange>> ActivationExchange::connect(const Group& group,
                                                                        Arrays& arrays) {
  auto exchange = std::make_unique<ActivationExchange>();
  comm::Communicator& ranks = group.ranks();
  TransportOptions options;
  options.on_broken = [&ranks](const Error& error, int) { ranks.abort(error); };
  ++options.socket_tag;  // Experts share their ranks with a ShardExchange.
  exchange->sockets_ = socket_transport(ranks, options);
  TESON_TRY(exchange->device_, arrays.connect(ranks, options));
  if (exchange->device_ && exchange->device_->is_asynchronous())
    exchange->watchdog_ = watch_transport(*exchange->device_, exchange->device_mutex_);
  return exchange;
}

Result<void> ActivationExchange::run(const Exchange& on_host, const Exchange& on_device) {
  TESON_TRY_VOID(sockets_->run(on_host));
  if (on_device.sends.empty() && on_device.receives.empty()) return {};
  const std::scoped_lock lock(device_mutex_);
  is_queued_ = true;
  return device_->run(on_device);
}

Result<void> ActivationExchange::wait() {
  const std::scoped_lock lock(device_mutex_);
  return std::exchange(is_queued_, false) ? device_->wait() : Result<void>();
}

}  // namespace teson::train
