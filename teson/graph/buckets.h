#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "teson/graph/graph.h"

namespace teson::graph {

/// Something that a pass says about a bucket, a part of the flat arrays of weights and gradients.
struct BucketEvent {
  enum class Kind : std::uint8_t {
    drop,     ///< its weights are not read any more, or not before it is gathered again
    scatter,  ///< its gradient is whole
    gather,   ///< its weights are about to be read
  };
  std::int32_t after = -1;  ///< which node, by its place in Graph::nodes; -1: before the first
  Kind kind = Kind::drop;
  std::size_t bucket = 0;
  /// Of a gather, if the bucket is a table of which nothing is read but rows that a node looks up:
  /// the place of that node in Graph::nodes. It has the table and its rows as first arguments.
  std::int32_t lookup = -1;
};

/// What a run of the graph says, in its order. Bucket i covers elements [cuts[i], cuts[i + 1]) of
/// the flat arrays; no parameter lies in two. A bucket is held from the first to the last node of
/// the forward pass that reads it, and again in the backward pass; in between too, if no other one
/// is gathered there. Parameters beyond the last cut are in no bucket.
std::vector<BucketEvent> bucket_events(const Graph& graph, std::span<const std::int64_t> cuts);

}  // namespace teson::graph
