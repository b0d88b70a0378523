#include "teson/train/parallel/all_reduce.h"

#include <algorithm>
#include <chrono>
#include <map>
#include <numeric>
#include <utility>

#include "teson/base/ceil_div.h"
#include "teson/base/check.h"
#include "teson/base/thread.h"
#include "teson/profile/scope.h"
#include "teson/train/parallel/tree_sum.h"

namespace teson::train {
namespace {

constexpr auto slice_alignment = static_cast<std::size_t>(flat_alignment);
constexpr std::chrono::microseconds drain_poll_interval{200};

std::size_t count_terms(const std::vector<std::vector<TreeNode>>& held) {
  std::size_t terms = 0;
  for (const auto& nodes : held)
    terms += nodes.size();
  return terms;
}

std::vector<TreeNode> merged(const std::vector<std::vector<TreeNode>>& held, int lanes) {
  std::vector<int> all;
  for (const auto& nodes : held) {
    for (const TreeNode node : nodes) {
      for (auto [lane, end] = lanes_of(node, lanes); lane < end; ++lane)
        all.push_back(lane);
    }
  }
  return cover_of(std::move(all), lanes);
}

}  // namespace

DeviceAllReduce::DeviceAllReduce(const Column& column, Arrays& arrays, AllReduce job,
                                 SideStream* stream)
    : column_(column), arrays_(arrays), job_(std::move(job)), stream_(stream) {
  const std::size_t ranks = job_.held.size(), terms = count_terms(job_.held);
  TESON_CHECK(terms > 0 && job_.scratch.size() >= terms * slice_alignment, terms,
              job_.scratch.size());
  TESON_CHECK(column.transport || ranks == 1, ranks);
  round_elements_ = job_.scratch.size() / terms / slice_alignment * slice_alignment * ranks;
  stages_ = {{std::vector<int>(ranks), job_.held, ranks, {root_of(job_.lanes)}}};
  std::iota(stages_[0].ranks.begin(), stages_[0].ranks.end(), 0);
  plan_by_host();
  // All but one of a rank's parts may be offloaded. Staging them takes no more than the scratch.
  for (const auto& nodes : job_.held) {
    if (nodes.size() < 2) continue;
    const std::size_t most = job_.scratch.size() / (nodes.size() - 1);
    round_elements_ = std::min(round_elements_, most / slice_alignment * slice_alignment);
  }
  cuts_.push_back(std::min(job_.late, job_.sum.size()) / slice_alignment * slice_alignment);
  while (cuts_.back() > 0)
    cuts_.push_back(cuts_.back() - std::min(cuts_.back(), round_elements_));
}

// The i-th ranks of all hosts form a rail. There are as many rails as the smallest host has ranks.
void DeviceAllReduce::plan_by_host() {
  std::map<std::uint64_t, Stage> hosts;
  for (std::size_t rank = 0; rank < job_.hosts.size(); ++rank) {
    hosts[job_.hosts[rank]].ranks.push_back(static_cast<int>(rank));
    hosts[job_.hosts[rank]].held.push_back(job_.held[rank]);
  }
  if (hosts.size() < 2) return;
  const int own = column_.communicator->rank();
  Stage& home = hosts[job_.hosts[static_cast<std::size_t>(own)]];
  const auto place =
      static_cast<std::size_t>(std::ranges::find(home.ranks, own) - home.ranks.begin());
  Stage rail{{}, {}, hosts.size(), {root_of(job_.lanes)}};
  std::size_t terms_max = 0;
  home.adders = home.ranks.size();
  for (auto& [id, host] : hosts) {
    home.adders = std::min(home.adders, host.ranks.size());
    terms_max = std::max(terms_max, count_terms(host.held));
    rail.ranks.push_back(host.ranks[place % host.ranks.size()]);
    rail.held.push_back(host.sums = merged(host.held, job_.lanes));
  }
  const std::size_t slices = terms_max * hosts.size() + count_terms(rail.held);
  TESON_CHECK(slices > 0, hosts.size());
  const std::size_t slice = job_.scratch.size() / slices / slice_alignment * slice_alignment;
  if (home.adders == 1 || slice == 0) return;
  round_elements_ = slice * hosts.size() * home.adders;
  stages_ = {home, rail};
}

// A replica that fails before it has a gradient is noticed here, with no kernel waiting for it.
Result<void> DeviceAllReduce::meet() {
  if (!column_.transport || std::exchange(has_met_, true)) return {};
  return column_.communicator->barrier().wait();
}

void DeviceAllReduce::release() {
  stream_->mark();
  ++released_;
  enqueue_released();
}

void DeviceAllReduce::enqueue_released() {
  while (outcome_ && enqueued_ < released_ && stream_->in_flight() < rounds_in_flight_max) {
    job_.on_waiting(true);
    outcome_ = meet();
    if (outcome_) {
      outcome_ = stream_->run(
          [this] { return run_round(cuts_[enqueued_ + 1], cuts_[enqueued_], /*waits=*/false); });
      ++enqueued_;
    }
    job_.on_waiting(false);
  }
}

void DeviceAllReduce::drain() {
  if (released_ == 0) return;
  const profile::Scope scope(profile::Label{.kind = profile::Kind::wait, .name = "all-reduce"});
  // The host is ahead of the device, which may still have most of the backward pass to run.
  stream_->mark();
  while (outcome_ && !stream_->has_passed_marks()) {
    enqueue_released();
    sleep_for(drain_poll_interval);
  }
  job_.on_waiting(true);
  if (const auto joined = stream_->join(*column_.transport); outcome_) outcome_ = joined;
  job_.on_waiting(false);
}

Result<void> DeviceAllReduce::finish() {
  TESON_TRY_VOID(outcome_);
  TESON_TRY_VOID(meet());
  job_.on_met();
  for (std::size_t round = enqueued_; round + 1 < cuts_.size(); ++round)
    TESON_TRY_VOID(run_round(cuts_[round + 1], cuts_[round], /*waits=*/true));
  for (std::size_t begin = cuts_.front(); begin < job_.sum.size(); begin += round_elements_) {
    TESON_TRY_VOID(
        run_round(begin, std::min(begin + round_elements_, job_.sum.size()), /*waits=*/true));
  }
  staged_.clear();
  if (!column_.transport) return {};
  return confirm_delivery(*column_.communicator, *column_.transport);
}

std::vector<float*> DeviceAllReduce::stage_parts(std::size_t begin, std::size_t end) {
  std::vector<float*> parts;
  for (float* const part : job_.parts)
    parts.push_back(part + begin);
  staged_.resize(job_.offloaded.size());
  for (std::size_t i = 0; i < staged_.size(); ++i) {
    if (!job_.offloaded[i]) continue;
    if (!staged_[i]) staged_[i] = arrays_.allocate(std::min(round_elements_, job_.sum.size()));
    arrays_.write({parts[i], end - begin}, staged_[i].get());
    parts[i] = staged_[i].get();
  }
  return parts;
}

Result<void> DeviceAllReduce::run_round(std::size_t begin, std::size_t end, bool waits) {
  const profile::Scope scope(
      profile::Label{.kind = profile::Kind::collective,
                     .name = "all-reduce",
                     .bytes = static_cast<std::int64_t>((end - begin) * sizeof(float))},
      column_.transport ? profile::current() : nullptr);
  TESON_TRY_VOID(run_stage(0, stage_parts(begin, end), job_.sum.subspan(begin, end - begin),
                           job_.scratch, waits));
  if (waits) job_.on_progress();
  return {};
}

// Each adder gets the terms of its slice, completes their sum in later stages, and sends it to all.
Result<void> DeviceAllReduce::run_stage(std::size_t index, const std::vector<float*>& parts,
                                        std::span<float> sum, std::span<float> scratch,
                                        bool waits) {
  if (index == stages_.size()) {
    arrays_.copy({parts.front(), sum.size()}, sum.data());
    return {};
  }
  const Stage& stage = stages_[index];
  const std::size_t unit = stage.adders * slice_alignment;
  const std::size_t slice_elements = ceil_div(sum.size(), unit) * slice_alignment;
  const auto slice = [&](float* whole, std::size_t member) {
    const std::size_t first = std::min(member * slice_elements, sum.size());
    return std::span(whole + first, std::min(slice_elements, sum.size() - first));
  };
  const auto own = static_cast<std::size_t>(
      std::ranges::find(stage.ranks, column_.communicator->rank()) - stage.ranks.begin());
  const std::span<float> own_sum = slice(sum.data(), own);
  Exchange scatter{.name = "teson::all_reduce"}, gather = scatter;
  Terms terms;
  for (std::size_t member = 0; member < stage.ranks.size(); ++member) {
    const int rank = stage.ranks[member];
    for (std::size_t i = 0; i < stage.held[member].size() && !own_sum.empty(); ++i) {
      terms[stage.held[member][i]] = scratch.data();
      if (member == own) {
        arrays_.copy(slice(parts[i], own), scratch.data());
      } else {
        scatter.receive(scratch.first(own_sum.size()), rank);
      }
      scratch = scratch.subspan(slice_elements);
    }
    if (member == own) continue;
    for (float* const part : parts)
      scatter.send(slice(part, member), rank);
    gather.send(own_sum, rank);
    gather.receive(slice(sum.data(), member), rank);
  }
  const auto run = [&](const Exchange& exchange) -> Result<void> {
    if (!column_.transport) return {};
    TESON_TRY_VOID(column_.transport->run(exchange));
    return waits ? column_.transport->wait() : Result<void>();
  };
  TESON_TRY_VOID(run(scatter));
  if (!own_sum.empty()) {
    std::vector<float*> sums(stage.sums.size());
    for (std::size_t i = 0; i < sums.size(); ++i)
      sums[i] = tree_sum(arrays_, terms, stage.sums[i], own_sum.size());
    TESON_TRY_VOID(run_stage(index + 1, sums, own_sum, scratch, waits));
  }
  return run(gather);
}

}  // namespace teson::train
