#include "teson/engine/streamed_weights.h"

#include <utility>

#include "teson/base/pages.h"

namespace teson::engine {

std::vector<std::int64_t> streamed_buckets(const train::FlatLayout& trained,
                                           const train::FlatLayout& frozen) {
  return train::join_buckets(trained.buckets({}), frozen.buckets({}));
}

StreamedWeights::StreamedWeights(FlatParameters& parameters, train::ReadFloats read)
    : parameters_(parameters),
      read_(std::move(read)),
      cuts_(streamed_buckets(parameters.layout(), parameters.frozen_layout())) {}

Result<void> StreamedWeights::gather(std::span<const std::size_t> buckets,
                                     const std::optional<train::Lookup>&) {
  const std::size_t bucket = buckets.front();
  if (is_frozen(bucket)) {
    const std::int64_t first = parameters_.elements();
    return parameters_.frozen()->weights()->load(cuts_[bucket] - first, cuts_[bucket + 1] - first);
  }
  TESON_TRY_VOID(read_(static_cast<std::size_t>(cuts_[bucket]), master(bucket)));
  parameters_.publish(cuts_[bucket], cuts_[bucket + 1]);
  return {};
}

void StreamedWeights::drop(std::size_t bucket) {
  const std::size_t width = parameters_.compute_tensor().itemsize();
  if (is_frozen(bucket)) {
    const auto begin = static_cast<std::size_t>(cuts_[bucket] - parameters_.elements());
    const auto count = static_cast<std::size_t>(cuts_[bucket + 1] - cuts_[bucket]);
    return clear_pages(
        parameters_.frozen()->weights()->pages.subspan(begin * width, count * width));
  }
  clear_pages(std::as_writable_bytes(master(bucket)));
  if (width == sizeof(float)) return;
  clear_pages(parameters_.compute_weights().subspan(static_cast<std::size_t>(cuts_[bucket]) * width,
                                                    master(bucket).size() * width));
}

}  // namespace teson::engine
