#include "teson/graph/collectives.h"

#include <algorithm>
#include <deque>
#include <utility>

#include "teson/base/check.h"
#include "teson/graph/buckets.h"
#include "teson/graph/memory_plan.h"
#include "teson/plan/buckets.h"

namespace teson::graph {
namespace {

class CollectiveSchedule {
 public:
  CollectiveSchedule(Graph& graph, const Sharding& sharding)
      : graph_(graph),
        sharding_(sharding),
        buckets_(sharding.cuts.size() - 1),
        window_(plan::prefetch_window(sharding.cuts, sharding.prefetch)) {
    std::vector<bool> gathered(buckets_.size());
    for (const BucketEvent& event : bucket_events(graph, sharding.cuts)) {
      const bool gathers = event.kind == BucketEvent::Kind::gather;
      const bool stays = !sharding.transient_weights && gathered[event.bucket];
      if (stays && event.kind != BucketEvent::Kind::scatter) continue;
      events_.push_back(event);
      if (!gathers) continue;
      gathered[event.bucket] = true;
      to_gather_.push_back(event.bucket);
    }
    for (const Value& value : graph.values) {
      const Place place = graph.storages[static_cast<std::size_t>(value.storage)].place;
      if (place == Place::parameter && !weight_type_) weight_type_ = value.dtype;
      has_gradients_ = has_gradients_ || place == Place::gradient;
    }
  }

  void run() {
    std::vector<Node> nodes = std::exchange(graph_.nodes, {});
    for (std::size_t place = 0; place < nodes.size(); ++place) {
      module_ = nodes[place].module;
      phase_ = nodes[place].phase;
      handle_events_before(place);
      for (const ValueId gradient : nodes[place].adds_to) {
        const auto element = graph_.storage_of(gradient).position / std::int64_t{sizeof(float)};
        const auto after = std::ranges::upper_bound(sharding_.cuts, element);
        open_gradient(static_cast<std::size_t>(after - sharding_.cuts.begin()) - 1);
      }
      graph_.nodes.push_back(std::move(nodes[place]));
    }
    handle_events_before(nodes.size());
    // The shards of unused parameters get zeros.
    const std::size_t trained = buckets_.size() - sharding_.frozen_buckets;
    for (std::size_t bucket = 0; has_gradients_ && bucket < trained; ++bucket) {
      if (open_gradient(bucket)) scatter(bucket);
    }
    while (!scattering_.empty())
      await(Kind::wait_reduce_scatter, scattering_);
  }

 private:
  using Kind = Collective::Kind;
  struct Slot {
    std::size_t bucket = 0;
    ValueId value = no_value;  // none: in the whole array
  };
  struct Bucket {
    Slot weights;
    std::optional<Slot> gradient;
  };

  void handle_events_before(std::size_t place) {
    for (; !events_.empty() && std::cmp_less(events_.front().after, place); events_.pop_front()) {
      const BucketEvent& event = events_.front();
      if (event.kind == BucketEvent::Kind::gather) gather(event.bucket);
      if (event.kind == BucketEvent::Kind::drop) add(Kind::reshard, buckets_[event.bucket].weights);
      if (event.kind == BucketEvent::Kind::scatter) scatter(event.bucket);
    }
  }

  void gather(std::size_t bucket) {
    if (gathering_.empty()) start_next_gather();
    TESON_CHECK(gathering_.front().bucket == bucket, bucket);
    buckets_[bucket].weights = await(Kind::wait_all_gather, gathering_);
    while (!to_gather_.empty() && elements(gathering_) < window_)
      start_next_gather();
  }

  void start_next_gather() {
    const std::size_t bucket = to_gather_.front();
    to_gather_.pop_front();
    gathering_.push_back(make_slot(bucket, sharding_.transient_weights, weight_type_.value()));
    add(Kind::all_gather, gathering_.back());
  }

  // Returns false if it was open before.
  bool open_gradient(std::size_t bucket) {
    std::optional<Slot>& slot = buckets_[bucket].gradient;
    if (slot) return false;
    slot = make_slot(bucket, sharding_.transient_gradients, at::kFloat);
    if (slot->value == no_value) return true;
    while (scattering_.size() > 1 && plan::exceeds_window(elements(scattering_), window_))
      await(Kind::wait_reduce_scatter, scattering_);
    add(Kind::zero_gradient, *slot);
    return true;
  }

  void scatter(std::size_t bucket) {
    scattering_.push_back(buckets_[bucket].gradient.value());
    add(Kind::reduce_scatter, scattering_.back());
    if (window_ == 0) await(Kind::wait_reduce_scatter, scattering_);
  }

  Slot await(Kind kind, std::deque<Slot>& in_flight) {
    const Slot oldest = in_flight.front();
    in_flight.pop_front();
    add(kind, oldest);
    return oldest;
  }

  // A parameter is aligned as it would be in the whole array, since cuBLAS chooses kernels by
  // alignment.
  Slot make_slot(std::size_t bucket, bool transient, at::ScalarType dtype) {
    if (!transient) return {bucket};
    const auto width = static_cast<std::int64_t>(c10::elementSize(dtype));
    const std::int64_t padding = sharding_.cuts[bucket] % (gpu_alignment / width);
    const ValueId value = graph_.add_value({padding + elements(bucket)}, dtype);
    graph_.values.back().sizes = {elements(bucket)};
    graph_.values.back().offset = padding;
    return {bucket, value};
  }

  void add(Kind kind, const Slot& slot) {
    Node& node = graph_.nodes.emplace_back();
    node.collective = {kind, slot.bucket, sharding_.cuts[slot.bucket],
                       sharding_.cuts[slot.bucket + 1], slot.value};
    node.module = module_;
    node.phase = phase_;
    if (slot.value == no_value) return;
    if (kind == Kind::all_gather || kind == Kind::zero_gradient) {
      node.results = {slot.value};
    } else {
      node.arguments = {Argument::of(slot.value)};
    }
  }

  std::int64_t elements(std::size_t bucket) const {
    return sharding_.cuts[bucket + 1] - sharding_.cuts[bucket];
  }
  std::int64_t elements(const std::deque<Slot>& slots) const {
    std::int64_t sum = 0;
    for (const Slot& slot : slots)
      sum += elements(slot.bucket);
    return sum;
  }

  Graph& graph_;
  const Sharding& sharding_;
  std::vector<Bucket> buckets_;
  std::int64_t window_;
  std::optional<at::ScalarType> weight_type_;
  bool has_gradients_ = false;

  std::deque<BucketEvent> events_;
  std::deque<std::size_t> to_gather_;
  std::deque<Slot> gathering_, scattering_;
  std::string module_;  // of the next node
  Phase phase_ = Phase::forward;
};

}  // namespace

void insert_collectives(Graph& graph, const Sharding& sharding) {
  CollectiveSchedule(graph, sharding).run();
}

}  // namespace teson::graph
