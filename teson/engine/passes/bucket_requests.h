#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "teson/graph/buckets.h"
#include "teson/graph/executor.h"
#include "teson/train/pass.h"

namespace teson::engine {

/// Asks for a graph's buckets on demand, between its nodes. The executor outlives this.
class BucketRequests {
 public:
  BucketRequests(const graph::Executor& executor, std::span<const std::int64_t> cuts);

  /// Starts a run: makes the requests that precede the first node.
  Result<void> begin(train::PassBuckets& buckets);
  /// For the executor's observer.
  Result<void> after(const graph::Node& node) {
    return request_until(&node - executor_.graph().nodes.data());
  }

 private:
  Result<void> request_until(std::int64_t node);
  std::optional<train::Lookup> lookup_of(const graph::BucketEvent& event) const;

  const graph::Executor& executor_;
  std::vector<graph::BucketEvent> events_;
  std::vector<std::size_t> gathers_;  // their buckets, in order
  // Of the current run.
  train::PassBuckets* buckets_ = nullptr;
  std::size_t next_event_ = 0, next_gather_ = 0;
};

}  // namespace teson::engine
