#include "teson/engine/passes/bucket_requests.h"

namespace teson::engine {

BucketRequests::BucketRequests(const graph::Executor& executor, std::span<const std::int64_t> cuts)
    : executor_(executor), events_(graph::bucket_events(executor.graph(), cuts)) {
  for (const graph::BucketEvent& event : events_)
    if (event.kind == graph::BucketEvent::Kind::gather) gathers_.push_back(event.bucket);
}

Result<void> BucketRequests::begin(train::PassBuckets& buckets) {
  buckets_ = &buckets;
  next_event_ = next_gather_ = 0;
  return request_until(-1);
}

Result<void> BucketRequests::request_until(std::int64_t node) {
  using enum graph::BucketEvent::Kind;
  for (; next_event_ < events_.size() && events_[next_event_].after <= node; ++next_event_) {
    const graph::BucketEvent& event = events_[next_event_];
    if (event.kind == gather)
      TESON_TRY_VOID(
          buckets_->gather(std::span(gathers_).subspan(next_gather_++), lookup_of(event)));
    if (event.kind == drop) buckets_->drop(event.bucket);
    if (event.kind == scatter) TESON_TRY_VOID(buckets_->scatter(event.bucket));
  }
  return {};
}

std::optional<train::Lookup> BucketRequests::lookup_of(const graph::BucketEvent& event) const {
  if (event.lookup < 0) return std::nullopt;
  const graph::Graph& graph = executor_.graph();
  const auto& arguments = graph.nodes[static_cast<std::size_t>(event.lookup)].arguments;
  const at::Tensor rows = executor_.tensor(arguments[1].values[0]).contiguous();
  const auto* const first = rows.const_data_ptr<std::int64_t>();
  return train::Lookup{
      .rows = {first, first + rows.numel()},
      .columns = static_cast<std::size_t>(graph.at(arguments[0].values[0]).sizes[1])};
}

}  // namespace teson::engine
