#include "teson/plan/pass_timeline.h"

#include <algorithm>
#include <cstddef>
#include <deque>

#include "teson/plan/buckets.h"

namespace teson::plan {
namespace {

// Positions in a pass of n stages: stage i runs forward at i, and backward at 2n - 1 - i.
struct Interval {
  std::int64_t first = -1, last = -1;

  bool empty() const { return first < 0; }
  void add(std::int64_t position) {
    first = empty() ? position : std::min(first, position);
    last = std::max(last, position);
  }
};

struct BucketLife {
  Interval forward, backward, gradient;
};

struct Transfer {
  std::int64_t parameters = 0, sent = 0;
  Interval held;
  std::int64_t blocked_until = -1;  // the last position at which its memory is still in use
  double done_s = 0;
};

std::vector<BucketLife> bucket_lives(std::span<const Stage> stages,
                                     std::span<const std::int64_t> cuts) {
  std::vector<BucketLife> lives(cuts.size() - 1);
  for (std::int64_t forward = 0; forward < std::ssize(stages); ++forward) {
    const Stage& stage = stages[static_cast<std::size_t>(forward)];
    const std::int64_t backward = 2 * std::ssize(stages) - 1 - forward;
    for (const std::int64_t offset : stage.reads) {
      if (offset >= cuts.back()) continue;
      const auto after = std::ranges::upper_bound(cuts, offset);
      BucketLife& life = lives[static_cast<std::size_t>(after - cuts.begin()) - 1];
      life.forward.add(forward);
      life.gradient.add(backward);
      if (!stage.is_lookup) life.backward.add(backward);
    }
  }
  return lives;
}

class PassReplay {
 public:
  PassReplay(std::span<const Stage> stages, const PassCollectives& pass,
             const CollectiveCosts& costs)
      : stages_(stages),
        pass_(pass),
        costs_(costs),
        dropped_(2 * stages.size()),
        opened_(2 * stages.size()) {
    const std::vector<BucketLife> lives = bucket_lives(stages, pass.cuts);
    std::int64_t last_gather = 0;
    for (const BucketLife& life : lives)
      last_gather = std::max(last_gather, life.forward.first);
    for (std::size_t bucket = 0; bucket < lives.size(); ++bucket)
      if (!lives[bucket].forward.empty()) add_bucket(bucket, lives[bucket], last_gather);
    std::ranges::stable_sort(gathers_, {}, [](const Transfer& each) { return each.held.first; });
    std::ranges::stable_sort(scatters_, {}, [](const Transfer& each) { return each.held.last; });
  }

  PassTimeline run() {
    auto next = scatters_.begin();
    for (std::size_t at = 0; at < dropped_.size(); ++at) {
      const auto position = static_cast<std::int64_t>(at);
      while (used_ < gathers_.size() && gathers_[used_].held.first == position)
        gather(position);
      if (opened_[at] > 0) open_gradients(opened_[at]);
      now_s_ += at < stages_.size() ? stages_[at].forward_s
                                    : stages_[dropped_.size() - 1 - at].backward_s;
      weights_ -= dropped_[at];
      for (; next != scatters_.end() && next->held.last == position; ++next)
        scatter(*next);
    }
    while (!leaving_.empty())
      finish_scatter();
    return result_;
  }

 private:
  using Gathers = PassCollectives::Gathers;

  void add_bucket(std::size_t bucket, const BucketLife& life, std::int64_t last_gather) {
    const std::int64_t parameters = pass_.cuts[bucket + 1] - pass_.cuts[bucket];
    const bool is_sparse = life.backward.empty() && costs_.looked_up > 0;
    const std::int64_t sent = is_sparse ? costs_.looked_up : parameters;
    if (pass_.scatters && pass_.cuts[bucket] < pass_.trained) {
      scatters_.push_back({parameters, sent, life.gradient});
      opened_[static_cast<std::size_t>(life.gradient.first)] += parameters;
    }
    if (pass_.gathers == Gathers::none) return;
    const auto hold = [&](Interval held, std::int64_t blocked_until) {
      gathers_.push_back({parameters, sent, held, blocked_until});
      dropped_[static_cast<std::size_t>(held.last)] += parameters;
    };
    // It stays for the backward pass if nothing else is gathered in between.
    if (life.backward.empty() || pass_.gathers == Gathers::once || life.forward.last >= last_gather)
      return hold({life.forward.first, std::max(life.forward.last, life.backward.last)}, -1);
    hold(life.forward, -1);
    // A host gathers in place, and a device into a new buffer.
    hold(life.backward, pass_.on_device ? -1 : life.forward.last);
  }

  void start(Transfer& transfer, double parameter_s) {
    const std::int64_t as_if =
        std::max(transfer.sent, costs_.shards * std::min(transfer.sent, costs_.block));
    wait_until(now_s_ + costs_.launch_s);
    link_free_s_ = std::max(link_free_s_, now_s_) + costs_.latency_s +
                   parameter_s * static_cast<double>(as_if);
    transfer.done_s = link_free_s_;
  }

  void wait_until(double time_s) {
    result_.exposed_s += std::max(0.0, time_s - now_s_);
    now_s_ = std::max(now_s_, time_s);
  }

  void gather(std::int64_t position) {
    if (started_ == used_) start_gather();
    wait_until(gathers_[used_].done_s);
    coming_ -= gathers_[used_++].parameters;
    const std::int64_t most = pass_.on_device ? pass_.window - 1 : pass_.window;
    while (pass_.window > 0 && coming_ <= most && started_ < gathers_.size() &&
           gathers_[started_].blocked_until < position)
      start_gather();
  }

  void start_gather() {
    Transfer& transfer = gathers_[started_++];
    start(transfer, costs_.gather_s);
    coming_ += transfer.parameters;
    weights_ += transfer.parameters;
    if (pass_.gathers == Gathers::always) result_.weights = std::max(result_.weights, weights_);
  }

  // A device makes room before a gradient is allocated, and a host before it is sent.
  void open_gradients(std::int64_t parameters) {
    while (pass_.on_device && leaving_.size() > 1 &&
           exceeds_window(leaving_parameters_, pass_.window))
      finish_scatter();
    gradients_ += parameters;
    result_.gradients = std::max(result_.gradients, gradients_);
  }

  void scatter(Transfer& transfer) {
    while (!pass_.on_device && !leaving_.empty() &&
           (leaving_.front().done_s <= now_s_ || leaving_parameters_ > pass_.window))
      finish_scatter();
    start(transfer, costs_.scatter_s);
    leaving_.push_back(transfer);
    leaving_parameters_ += transfer.parameters;
    if (pass_.window == 0) finish_scatter();
  }

  void finish_scatter() {
    wait_until(leaving_.front().done_s);
    leaving_parameters_ -= leaving_.front().parameters;
    gradients_ -= leaving_.front().parameters;
    leaving_.pop_front();
  }

  std::span<const Stage> stages_;
  const PassCollectives& pass_;
  const CollectiveCosts& costs_;
  std::vector<Transfer> gathers_, scatters_;    // in the order of their starts
  std::vector<std::int64_t> dropped_, opened_;  // parameters, by position

  double now_s_ = 0, link_free_s_ = 0;
  std::size_t started_ = 0, used_ = 0;  // of gathers_
  std::deque<Transfer> leaving_;
  std::int64_t coming_ = 0, leaving_parameters_ = 0, weights_ = 0, gradients_ = 0;
  PassTimeline result_;
};

}  // namespace

PassTimeline simulate_pass(std::span<const Stage> stages, const PassCollectives& pass,
                           const CollectiveCosts& costs) {
  return PassReplay(stages, pass, costs).run();
}

}  // namespace teson::plan
