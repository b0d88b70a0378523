#include "teson/train/parallel/all_reduce.h"

#include <algorithm>
#include <chrono>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/thread.h"
#include "teson/profile/scope.h"
#include "teson/train/parallel/tree_sum.h"

namespace teson::train {
namespace {

constexpr auto slice_alignment = static_cast<std::size_t>(flat_alignment);
constexpr std::chrono::microseconds drain_poll_interval{200};

}  // namespace

DeviceAllReduce::DeviceAllReduce(const Column& column, Arrays& arrays, AllReduce job,
                                 SideStream* stream)
    : column_(column), arrays_(arrays), job_(std::move(job)), stream_(stream) {
  const std::size_t ranks = job_.held.size();
  std::size_t terms = 0;
  for (const auto& nodes : job_.held)
    terms += nodes.size();
  TESON_CHECK(terms > 0 && job_.scratch.size() >= terms * slice_alignment, terms,
              job_.scratch.size());
  TESON_CHECK(column.transport || ranks == 1, ranks);
  round_elements_ = job_.scratch.size() / terms / slice_alignment * slice_alignment * ranks;
  cuts_.push_back(std::min(job_.late, job_.sum.size()) / slice_alignment * slice_alignment);
  while (cuts_.back() > 0)
    cuts_.push_back(cuts_.back() - std::min(cuts_.back(), round_elements_));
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

// Rank r adds the r-th slice of the elements, and sends its sum to all.
Result<void> DeviceAllReduce::run_round(std::size_t begin, std::size_t end, bool waits) {
  const profile::Scope scope(
      profile::Label{.kind = profile::Kind::collective,
                     .name = "all-reduce",
                     .bytes = static_cast<std::int64_t>((end - begin) * sizeof(float))},
      column_.transport ? profile::current() : nullptr);
  const std::size_t unit = job_.held.size() * slice_alignment;
  const std::size_t slice_elements = (end - begin + unit - 1) / unit * slice_alignment;
  const std::vector<float*> parts = stage_parts(begin, end);
  const auto slice = [&](float* round, int rank) {
    const std::size_t first =
        std::min(begin + static_cast<std::size_t>(rank) * slice_elements, end);
    return std::span(round + (first - begin), std::min(slice_elements, end - first));
  };
  const int own = column_.communicator->rank();
  const std::span<float> sum = slice(job_.sum.data() + begin, own);
  Exchange scatter{.name = "teson::all_reduce"}, gather = scatter;
  Terms terms;
  for (int rank = 0; rank < column_.communicator->size(); ++rank) {
    const std::vector<TreeNode>& nodes = job_.held[static_cast<std::size_t>(rank)];
    for (std::size_t i = 0; i < nodes.size() && !sum.empty(); ++i) {
      const auto term = job_.scratch.subspan(terms.size() * slice_elements, sum.size());
      terms[nodes[i]] = term.data();
      if (rank == own) {
        arrays_.copy(slice(parts[i], own), term.data());
      } else {
        scatter.receive(term, rank);
      }
    }
    if (rank == own) continue;
    for (float* const part : parts)
      scatter.send(slice(part, rank), rank);
    gather.send(sum, rank);
    gather.receive(slice(job_.sum.data() + begin, rank), rank);
  }
  const auto run = [&](const Exchange& exchange) -> Result<void> {
    if (!column_.transport) return {};
    TESON_TRY_VOID(column_.transport->run(exchange));
    return waits ? column_.transport->wait() : Result<void>();
  };
  TESON_TRY_VOID(run(scatter));
  if (!sum.empty())
    arrays_.copy({tree_sum(arrays_, terms, job_.lanes, sum.size()), sum.size()}, sum.data());
  TESON_TRY_VOID(run(gather));
  if (waits) job_.on_progress();
  return {};
}

}  // namespace teson::train
