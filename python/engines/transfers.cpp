#include "python/engines/transfers.h"

#include <utility>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

namespace teson::python {

Result<void> start_transfers(train::ShardExchange& exchange,
                             std::span<const TesonTransfer> transfers) {
  std::vector<train::Exchange> on_host, on_device;
  for (const TesonTransfer& each : transfers) {
    auto& stages = each.on_device ? on_device : on_host;
    if (stages.size() <= each.stage) stages.resize(each.stage + 1, {.name = "teson::shards"});
    const std::span data(each.data, each.elements);
    each.is_send ? stages[each.stage].send(data, each.peer)
                 : stages[each.stage].receive(data, each.peer);
  }
  return exchange.start(std::move(on_host), on_device);
}

Result<std::string> gather_json(const train::Group& group, const std::string& own) {
  TESON_TRY(const auto all, group.gather_texts(own));
  return fmt::format("[{}]", fmt::join(all, ","));
}

}  // namespace teson::python
