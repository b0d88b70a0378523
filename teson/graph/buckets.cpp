#include "teson/graph/buckets.h"

#include <algorithm>
#include <array>
#include <tuple>

#include "teson/base/check.h"
#include "teson/graph/calls.h"

namespace teson::graph {
namespace {

// The nodes between which a bucket's weights are needed.
struct Use {
  std::int32_t first = -1, last = -1;
  std::int32_t before = -1;  // the node that computes something before the first
};

struct BucketUses {
  std::array<Use, 2> read;  // by phase
  std::int32_t last_added = -1;
  std::int32_t lookup = -1;  // the only node that reads, if it looks up rows
};

class Uses {
 public:
  Uses(const Graph& graph, std::span<const std::int64_t> cuts)
      : graph_(graph), cuts_(cuts), buckets_(cuts.size() - 1) {
    std::int32_t before = -1;
    for (std::size_t i = 0; i < graph.nodes.size(); ++i) {
      const Node& node = graph.nodes[i];
      if (!computes(graph, node)) continue;
      note(node, static_cast<std::int32_t>(i), before);
      before = static_cast<std::int32_t>(i);
    }
    // What is joined may let others be.
    for (bool joined = true; joined;) {
      joined = false;
      for (BucketUses& bucket : buckets_)
        joined |= join(bucket.read[0], bucket.read[1]);
    }
  }

  const std::vector<BucketUses>& buckets() const { return buckets_; }

 private:
  bool is_bucketed_parameter(ValueId value) const {
    const Storage& storage = graph_.storage_of(value);
    const auto width = element_bytes(graph_.at(value).dtype);
    return storage.place == Place::parameter && storage.position / width < cuts_.back();
  }

  BucketUses& bucket_of(ValueId value) {
    const Storage& storage = graph_.storage_of(value);
    const auto width = storage.place == Place::gradient ? std::int64_t{sizeof(float)}
                                                        : element_bytes(graph_.at(value).dtype);
    const auto after = std::upper_bound(cuts_.begin(), cuts_.end(), storage.position / width);
    TESON_CHECK(after != cuts_.begin() && after != cuts_.end(), storage.name);
    return buckets_[static_cast<std::size_t>(after - cuts_.begin()) - 1];
  }

  void note(const Node& node, std::int32_t here, std::int32_t before) {
    for (const Argument& argument : node.arguments) {
      for (const ValueId value : argument.values) {
        if (value == no_value || !is_bucketed_parameter(value)) continue;
        BucketUses& bucket = bucket_of(value);
        const bool is_first = bucket.read[0].first < 0 && bucket.read[1].first < 0;
        bucket.lookup = is_first && is_lookup(node, value) ? here : -1;
        Use& use = bucket.read[static_cast<std::size_t>(node.phase)];
        if (use.first < 0) use = {.first = here, .before = before};
        use.last = here;
      }
    }
    for (const ValueId gradient : node.adds_to)
      bucket_of(gradient).last_added = here;
  }

  // In a table that begins the bucket, as it lies there. Its rows are known before, unless they are
  // the input itself.
  bool is_lookup(const Node& node, ValueId value) {
    const std::int64_t begin = cuts_[static_cast<std::size_t>(&bucket_of(value) - buckets_.data())];
    if (node.name() != "aten::embedding" || value != node.arguments[0].values[0]) return false;
    const Value &table = graph_.at(value), &rows = graph_.at(node.arguments[1].values[0]);
    return table.offset == 0 && table.contiguous() &&
           graph_.storage_of(value).position == begin * element_bytes(table.dtype) &&
           rows.dtype == at::kLong &&
           graph_.storage_of(node.arguments[1].values[0]).place != Place::input;
  }

  // Nothing is won by dropping what is the next to be gathered.
  bool join(Use& forward, Use& backward) const {
    if (forward.first < 0 || backward.first < 0) return false;
    for (const BucketUses& other : buckets_) {
      for (const Use& use : other.read)
        if (use.first > forward.last && use.first < backward.first) return false;
    }
    forward.last = std::max(forward.last, backward.last);
    backward = {};
    return true;
  }

  const Graph& graph_;
  std::span<const std::int64_t> cuts_;
  std::vector<BucketUses> buckets_;
};

}  // namespace

std::vector<BucketEvent> bucket_events(const Graph& graph, std::span<const std::int64_t> cuts) {
  using Kind = BucketEvent::Kind;
  const Uses uses(graph, cuts);
  std::vector<BucketEvent> events;
  for (std::size_t bucket = 0; bucket < uses.buckets().size(); ++bucket) {
    const BucketUses& found = uses.buckets()[bucket];
    for (const Use& use : found.read) {
      if (use.first < 0) continue;
      events.push_back(
          {.after = use.before, .kind = Kind::gather, .bucket = bucket, .lookup = found.lookup});
      events.push_back({.after = use.last, .kind = Kind::drop, .bucket = bucket});
    }
    if (found.last_added >= 0)
      events.push_back({.after = found.last_added, .kind = Kind::scatter, .bucket = bucket});
  }
  std::ranges::stable_sort(
      events, {}, [](const BucketEvent& event) { return std::tuple(event.after, event.kind); });
  return events;
}

}  // namespace teson::graph
