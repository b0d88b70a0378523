#include "teson/cluster/torchrun/save_requests.h"

#include <algorithm>
#include <utility>

#include <nlohmann/json.hpp>

namespace teson::cluster::torchrun {

void SaveRequests::on_report(const Nodes& nodes, int world_size, RankReport kind,
                             JsonFields& message) {
  if (kind == RankReport::can_save) {
    savers_.insert(message.whole<int>("rank"));
  } else if (kind == RankReport::cannot_save || kind == RankReport::left) {
    savers_.erase(message.whole<int>("rank"));
  } else if (kind == RankReport::held) {
    boundaries_.push_back(message.whole<std::int64_t>("boundary"));
    if (std::ssize(boundaries_) < world_size) return;
    const std::int64_t last = std::ranges::max(std::exchange(boundaries_, {}));
    is_holding_ = false;
    nodes.tell_all(Order::save_at, {{"boundary", last},
                                    {"saves", std::exchange(wants_checkpoint_, false)},
                                    {"snapshot", std::exchange(snapshot_, {})}});
  }
}

void SaveRequests::request(const Nodes& nodes, std::size_t saves) {
  if (std::exchange(saves_before_, saves) == saves) return;
  wants_checkpoint_ = true;
  if (!std::exchange(is_holding_, true)) nodes.tell_all(Order::hold, {});
}

void SaveRequests::request_snapshot(const Nodes& nodes, std::string snapshot) {
  snapshot_ = std::move(snapshot);
  is_holding_ = true;
  nodes.tell_all(Order::hold, {});
}

}  // namespace teson::cluster::torchrun
