#include "teson/train/step/sum_pool.h"

#include <span>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/pages.h"

namespace teson::train {

SumPool::SumPool(Arrays& arrays, std::size_t elements, std::function<void()> on_progress)
    : arrays_(arrays), elements_(elements), on_progress_(std::move(on_progress)) {}

Array SumPool::Buffers::lend(const std::function<Array()>& allocate) {
  if (unused.empty()) unused.push_back(all.emplace_back(allocate()).get());
  Array lent(unused.back(), [this](float* buffer) { unused.push_back(buffer); });
  unused.pop_back();
  return lent;
}

// What only a recovery needs is pageable. Pinning gigabytes there could be taken for a hang, and
// libtorch would never give them back.
Array SumPool::take_on_host() {
  if (pinned_.in_use() < placement().pinned)
    return pinned_.lend([this] { return arrays_.allocate_copy(elements_); });
  auto pages = allocate_pages(elements_ * sizeof(float));
  return {reinterpret_cast<float*>(pages.get()), [pages](float*) mutable { pages.reset(); }};
}

Array SumPool::offload_if_full(float* buffer) {
  if (device_.in_use() < placement().on_device) return {};
  Array copy = take_on_host();
  for (const std::span<float> chunk :
       chunks_of(std::span(copy.get(), elements_), 1024 * flat_block)) {
    arrays_.read(buffer + (chunk.data() - copy.get()), chunk);
    on_progress_();
  }
  return copy;
}

void SumPool::free() {
  TESON_CHECK(device_.in_use() == 0 && pinned_.in_use() == 0);
  device_ = {};
  pinned_ = {};
}

}  // namespace teson::train
