#include "python/engines/transfers.h"

#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

namespace teson::python {

Result<void> start_transfers(train::ShardExchange& exchange,
                             std::span<const TesonTransfer> transfers) {
  using Kind = TesonTransfer::Kind;
  train::ShardExchange::Transfers on_host, on_device;
  for (const TesonTransfer& each : transfers) {
    auto& all = each.on_device ? on_device : on_host;
    const std::span data(each.data, each.elements);
    if (each.kind == Kind::send) all.direct.send(data, each.peer);
    if (each.kind == Kind::receive) all.direct.receive(data, each.peer);
    if (each.kind == Kind::broadcast) all.broadcasts.push_back({data, each.peer});
    if (each.kind == Kind::reduce) all.reductions.push_back({data, each.peer});
    if (each.kind == Kind::line_broadcast) all.line_broadcasts.push_back({data, each.peer});
    if (each.kind == Kind::line_reduce) all.line_reductions.push_back({data, each.peer});
    if (each.kind == Kind::send_last) all.last.send(data, each.peer);
    if (each.kind == Kind::receive_last) all.last.receive(data, each.peer);
  }
  return exchange.start(std::move(on_host), on_device);
}

Result<void> exchange_activations(train::ActivationExchange& exchange,
                                  std::span<const TesonTransfer> transfers) {
  train::Exchange on_host{.name = "teson::activations"};
  train::Exchange on_device = on_host;
  for (const TesonTransfer& each : transfers) {
    auto& all = each.on_device ? on_device : on_host;
    const std::span data(each.data, each.elements);
    if (each.kind == TesonTransfer::Kind::send)
      all.send(data, each.peer);
    else
      all.receive(data, each.peer);
  }
  return exchange.run(on_host, on_device);
}

Result<std::string> gather_json(const train::Group& group, const std::string& own) {
  TESON_TRY(const auto all, group.gather_texts(own));
  return fmt::format("[{}]", fmt::join(all, ","));
}

}  // namespace teson::python
