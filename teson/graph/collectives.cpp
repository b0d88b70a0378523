#include "teson/graph/collectives.h"

#include <algorithm>
#include <deque>
#include <functional>
#include <optional>
#include <utility>

#include "teson/graph/buckets.h"
#include "teson/graph/gpu/write_gradients.h"
#include "teson/graph/internal/index.h"
#include "teson/graph/memory_plan.h"
#include "teson/plan/bucket_schedule.h"

namespace teson::graph {
namespace {

class CollectiveSchedule {
 public:
  CollectiveSchedule(Graph& graph, const Sharding& sharding)
      : graph_(graph),
        sharding_(sharding),
        schedule_(sharding, std::bind_front(&CollectiveSchedule::make_slot, this),
                  std::bind_front(&CollectiveSchedule::add, this)),
        is_open_(sharding.buckets()) {
    std::vector<bool> gathered(sharding.buckets());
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
      const Place place = graph.storages[index(value.storage)].place;
      if (place == Place::parameter && !weight_type_) weight_type_ = value.dtype;
      has_gradients_ = has_gradients_ || place == Place::gradient;
    }
  }

  void run() {
    if (sharding_.transient_gradients)
      gradient_types_ = gpu::narrow_gradients(graph_, sharding_.cuts);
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
    const std::size_t trained = sharding_.buckets() - sharding_.frozen_buckets;
    for (std::size_t bucket = 0; has_gradients_ && bucket < trained; ++bucket) {
      if (open_gradient(bucket)) (void)schedule_.scatter(bucket);
    }
    (void)schedule_.finish();
  }

 private:
  using Kind = Collective::Kind;
  using Slot = std::optional<ValueId>;

  void handle_events_before(std::size_t place) {
    for (; !events_.empty() && std::cmp_less(events_.front().after, place); events_.pop_front()) {
      const BucketEvent& event = events_.front();
      if (event.kind == BucketEvent::Kind::gather)
        (void)schedule_.gather(std::span(to_gather_).subspan(gathered_++));
      if (event.kind == BucketEvent::Kind::drop) (void)schedule_.drop(event.bucket);
      if (event.kind == BucketEvent::Kind::scatter) (void)schedule_.scatter(event.bucket);
    }
  }

  // Returns false if it was open before.
  bool open_gradient(std::size_t bucket) {
    if (is_open_[bucket]) return false;
    is_open_[bucket] = true;
    (void)schedule_.open_gradient(bucket);
    return true;
  }

  // A parameter is aligned as it would be in the whole array, since cuBLAS chooses kernels by
  // alignment. No whole array has gradients in bf16.
  Slot make_slot(std::size_t bucket, bool is_gradient) {
    const at::ScalarType dtype = is_gradient ? gradient_types_[bucket] : weight_type_.value();
    if (is_gradient && dtype == at::kBFloat16)
      return graph_.add_value({sharding_.elements(bucket)}, dtype);
    const auto width = element_bytes(dtype);
    const std::int64_t padding = sharding_.cuts[bucket] % (gpu_alignment / width);
    const ValueId value = graph_.add_value({padding + sharding_.elements(bucket)}, dtype);
    graph_.values.back().sizes = {sharding_.elements(bucket)};
    graph_.values.back().offset = padding;
    return value;
  }

  Result<void> add(Kind kind, std::size_t bucket, const Slot& slot) {
    Node& node = graph_.nodes.emplace_back();
    node.collective = {kind, bucket, sharding_.cuts[bucket], sharding_.cuts[bucket + 1],
                       slot.value_or(no_value)};
    node.module = module_;
    node.phase = phase_;
    if (!slot) return {};
    if (kind == Kind::all_gather || kind == Kind::zero_gradient) {
      node.results = {*slot};
    } else {
      node.arguments = {Argument::of(*slot)};
    }
    return {};
  }

  Graph& graph_;
  const Sharding& sharding_;
  plan::BucketSchedule<Slot> schedule_;  // cannot fail, since add() cannot
  std::vector<bool> is_open_;            // by bucket: its gradient
  std::optional<at::ScalarType> weight_type_;
  std::vector<at::ScalarType> gradient_types_;  // by bucket, if they are transient
  bool has_gradients_ = false;

  std::deque<BucketEvent> events_;
  std::vector<std::size_t> to_gather_;
  std::size_t gathered_ = 0;
  std::string module_;  // of the next node
  Phase phase_ = Phase::forward;
};

}  // namespace

void insert_collectives(Graph& graph, const Sharding& sharding) {
  CollectiveSchedule(graph, sharding).run();
}

}  // namespace teson::graph
