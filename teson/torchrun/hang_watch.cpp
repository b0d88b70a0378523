#include "teson/torchrun/hang_watch.h"

#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

namespace teson::torchrun {
namespace {

constexpr Duration slow_step_max = std::chrono::minutes(30);

}  // namespace

void HangWatch::begin_attempt() {
  stalls_ = {};
  stacks_.clear();
  resting_nodes_.clear();
}

bool HangWatch::on_report(int rank, RankReport kind, JsonFields& message, int world_size) {
  if (kind == RankReport::blocked) {
    stalls_.on_blocked(rank);
  } else if (kind == RankReport::left) {
    stalls_.on_exit(rank);
  } else if (kind == RankReport::collectives) {
    stalls_.on_answer(rank, Collectives::read(message));
  } else if (kind == RankReport::stack) {
    stacks_[rank] = message.text("text");
    if (std::ssize(stacks_) == world_size)
      job_.progress.journal.show(job_.parts.groups.stacks().record(std::exchange(stacks_, {})));
  } else {
    return false;
  }
  return true;
}

void HangWatch::on_resting(int node, bool is_resting) {
  if (is_resting) {
    resting_nodes_.insert(node);
  } else {
    resting_nodes_.erase(node);
  }
  stalls_.set_resting(std::ssize(resting_nodes_) == job_.parts.groups.shards());
}

void HangWatch::warn(const std::string& text) {
  const bool has_peers = job_.parts.groups.size() > 1;
  job_.progress.journal.warning(job::Topic::cost,
                                has_peers ? fmt::format("replica {}: {}", replica_, text) : text);
}

std::optional<HangWatch::Hang> HangWatch::poll(const Status& status) {
  if (const auto finding = stalls_.judge(status.steps)) {
    warn(*finding);
    nodes_.tell_all(Order::dump_stacks, {});
  }
  // Without hooks no step would ever be seen, and there would be no stacks to show.
  nodes_.tell_all(Order::poll, {{"is_starting", status.steps == 0 && status.has_hooks}});
  const bool has_recorded_step = !job_.progress.history.steps.empty();
  const auto hang = status.steps == 0 ? limit_.judge_start(stalls_, has_recorded_step)
                                      : limit_.judge_training(stalls_, status.furthest_step,
                                                              status.cost_of_restart);
  const auto seconds = static_cast<int>(to_seconds(limit_.step_limit()));
  int& recorded_seconds = job_.progress.history.notes.hang_limit_seconds;
  if (status.steps > 0 && std::exchange(recorded_seconds, seconds) != seconds)
    job_.progress.record_notes(/*is_durable=*/false);
  if (hang == HangLimit::Hang::none) return std::nullopt;
  if (hang == HangLimit::Hang::within_step)
    warn(fmt::format(
        "no rank has moved within a step for {:.0f} s. If that is normal, give --hang-timeout 0",
        to_seconds(stalls_.stuck())));
  if (hang == HangLimit::Hang::at_start)
    warn(fmt::format(
        "the start has stood still for {:.0f} s, so --hang-timeout ends it. The next start may "
        "wait four times as long",
        to_seconds(stalls_.stalled())));
  nodes_.tell_all(Order::dump_stacks, {{"records", true}});
  const std::set<int>& suspects = stalls_.suspects();
  using Kind = RankFailure::Kind;
  return Hang{.failure = suspects.empty() ? RankFailure{0, Kind::hang_of_all, "hang of all ranks"}
                                          : RankFailure{*suspects.begin(), Kind::hang, "hang"},
              .may_be_slow = hang != HangLimit::Hang::by_option && stalls_.stuck() < slow_step_max};
}

}  // namespace teson::torchrun
