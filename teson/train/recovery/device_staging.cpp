#include "teson/train/recovery/device_staging.h"

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <utility>

#include "teson/base/thread.h"

namespace teson::train {
namespace {

// One core copies host memory several times as slowly as a GPU delivers it.
constexpr std::size_t staging_threads = 4;
constexpr std::size_t staged_elements_max = std::size_t{4} << 20;  // of one buffer

struct Staging {
  // Copies every `staging_threads`-th chunk.
  Result<void> copy_share(std::size_t thread) const {
    for (std::size_t index = thread; index < chunks.size(); index += staging_threads) {
      const StagedRange& chunk = chunks[index];
      const std::span buffer(buffers[thread].get(), chunk.from.size());
      TESON_TRY_VOID(access(buffer.size_bytes(), [&] { read(chunk.from.data(), buffer); }));
      std::ranges::copy(buffer, chunk.to);
    }
    return {};
  }

  Result<void> copy_all() const {
    std::array<Result<void>, staging_threads> results;
    std::array<Thread, staging_threads> threads;
    for (std::size_t thread = 0; thread < staging_threads; ++thread) {
      threads[thread] = Thread("teson-staging", [&, thread] {
        results[thread] = attempt([&] { return copy_share(thread); });
      });
    }
    std::ranges::for_each(threads, &Thread::join);
    for (const Result<void>& result : results)
      TESON_TRY_VOID(result);
    return {};
  }

  std::vector<StagedRange> chunks;
  std::array<Array, staging_threads> buffers;
  Arrays::Reader read;
  StateLoan::Access access;
};

}  // namespace

checkpoint::StateCopy::Fill stage_from_device(Arrays& arrays, StateLoan& loan,
                                              const std::vector<StagedRange>& ranges) {
  auto staging = std::make_shared<Staging>();
  std::uint64_t bytes = 0;
  std::size_t longest = 1;
  for (const StagedRange& range : ranges) {
    for (const std::span<const float> chunk : chunks_of(range.from, staged_elements_max)) {
      staging->chunks.push_back({chunk, range.to + (chunk.data() - range.from.data())});
      bytes += chunk.size_bytes();
      longest = std::max(longest, chunk.size());
    }
  }
  for (Array& buffer : staging->buffers)
    buffer = arrays.allocate_copy(longest);
  staging->read = arrays.concurrent_reader();
  staging->access = loan.grant(bytes, "the worker has replaced its state before that was copied");
  return [staging = std::move(staging)] { return staging->copy_all(); };
}

}  // namespace teson::train
