#include "teson/torchrun/save_requests.h"

#include <algorithm>
#include <chrono>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

namespace teson::torchrun {
namespace {

// A save counts as complete only after the next step, and a thread may begin to write it later.
constexpr int patience_steps = 8;
constexpr Duration patience = std::chrono::seconds(20);

}  // namespace

void SaveRequests::on_report(const Nodes& nodes, int world_size, RankReport kind,
                             JsonFields& message) {
  if (kind == RankReport::can_save) {
    savers_.insert(message.whole<int>("rank"));
    steps_waited_ = 0;
    is_ignored_ = false;
    has_framework_ = !message.flag("by_script");
    if (!has_framework_) askers_.insert(message.whole<int>("rank"));
  } else if (kind == RankReport::cannot_save || kind == RankReport::left) {
    savers_.erase(message.whole<int>("rank"));
    // A script's other ranks may still be on the way to their last call, and must not wait there.
    if (is_holding_ && are_for_script()) {
      wants_checkpoint_ = false;
      release(nodes, 0);
    }
  } else if (kind == RankReport::held) {
    boundaries_.push_back(message.whole<std::int64_t>("boundary"));
    if (std::ssize(boundaries_) >= world_size) release(nodes, std::ranges::max(boundaries_));
  }
}

void SaveRequests::release(const Nodes& nodes, std::int64_t boundary) {
  boundaries_.clear();
  is_holding_ = false;
  steps_waited_ = 0;
  ordered_at_ = now();
  nodes.tell_all(Order::save_at, {{"boundary", boundary},
                                  {"saves", std::exchange(wants_checkpoint_, false)},
                                  {"snapshot", std::exchange(snapshot_, {})}});
}

std::string SaveRequests::check_script(int world_size, std::size_t saves, bool is_writing) {
  if (std::exchange(saves_seen_, saves) != saves) {
    saved_at_ = now();
    is_ignored_ = false;
  }
  if (++steps_waited_ < patience_steps || is_holding_) return "";
  if (std::ssize(askers_) < world_size)
    return fmt::format(
        "only {} of {} ranks have called teson.should_save(), so it stays false. Call it on all "
        "ranks, outside any rank guard",
        askers_.size(), world_size);
  is_ignored_ |= saves_before_ == saves && !is_writing && now() > ordered_at_ + patience;
  if (!is_ignored_) return "";
  return "a request through teson.should_save() has led to no checkpoint, so no stop waits for "
         "one. Call it after each step, and save the weights and the optimizer whenever it is true";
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

}  // namespace teson::torchrun
