#include "teson/train/recovery/state_loan.h"

#include <algorithm>
#include <atomic>
#include <mutex>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/thread.h"

namespace teson::train {

struct StateLoan::Shared {
  Mutex mutex;
  std::atomic<std::uint64_t> unread_bytes = 0;
  bool is_recalled = false;
};

StateLoan::StateLoan() : shared_(std::make_shared<Shared>()) {}

StateLoan::Access StateLoan::grant(std::uint64_t bytes, std::string if_recalled) {
  shared_->unread_bytes += bytes;
  return [shared = shared_, error = Error{ErrorKind::failed, std::move(if_recalled)}](
             std::uint64_t count, const std::function<void()>& read) -> Result<void> {
    const std::lock_guard reading(shared->mutex);
    if (shared->is_recalled) return Failure(error);
    read();
    shared->unread_bytes -= count;
    return {};
  };
}

checkpoint::Source StateLoan::lend(std::vector<std::span<const std::byte>> parts) {
  std::uint64_t bytes = 0;
  for (const auto& part : parts)
    bytes += part.size();
  Access access =
      grant(bytes,
            "training went on before the storage had taken the state; with slow storage, set "
            "checkpoint.interval to a duration, which writes from a copy in memory");
  auto read = [access = std::move(access), parts = std::move(parts)](std::uint64_t offset,
                                                                     std::span<std::byte> into) {
    return access(into.size(), [&] {
      for (const auto& part : parts) {
        const std::size_t skipped = std::min<std::uint64_t>(offset, part.size());
        const std::size_t count = std::min(part.size() - skipped, into.size());
        std::ranges::copy(part.subspan(skipped, count), into.begin());
        offset -= skipped;
        into = into.subspan(count);
      }
      TESON_CHECK(into.empty(), into.size());
    });
  };
  return {bytes, std::move(read)};
}  // NOLINT(clang-analyzer-cplusplus.NewDeleteLeaks): the source owns `access`.

std::uint64_t StateLoan::unread_bytes() const {
  return shared_->unread_bytes;
}

void StateLoan::recall() {
  const std::lock_guard lock(shared_->mutex);
  shared_->is_recalled = true;
}

}  // namespace teson::train
