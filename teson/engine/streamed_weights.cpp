#include "teson/engine/streamed_weights.h"

#include "teson/base/pages.h"

namespace teson::engine {

Result<void> StreamedWeights::gather(std::span<const std::size_t> buckets,
                                     const std::optional<train::Lookup>&) {
  const std::size_t bucket = buckets.front();
  TESON_TRY_VOID(read_(static_cast<std::size_t>(cuts_[bucket]), master(bucket)));
  parameters_.publish(cuts_[bucket], cuts_[bucket + 1]);
  return {};
}

void StreamedWeights::drop(std::size_t bucket) {
  clear_pages(std::as_writable_bytes(master(bucket)));
  const std::size_t width = parameters_.compute_tensor().itemsize();
  if (width == sizeof(float)) return;
  clear_pages(parameters_.compute_weights().subspan(static_cast<std::size_t>(cuts_[bucket]) * width,
                                                    master(bucket).size() * width));
}

}  // namespace teson::engine
