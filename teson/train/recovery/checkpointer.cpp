#include "teson/train/recovery/checkpointer.h"

#include <chrono>
#include <utility>

#include "teson/checkpoint/async_writer.h"
#include "teson/train/recovery/replica_checkpoint.h"

namespace teson::train {

void Checkpointer::start(const quorum::EpochRecord& epoch) {
  if (options_.checkpoints == nullptr) return;
  membership_.set_phase(quorum::Phase::checkpointing);
  options_.inject(replica_.state().step, job::FaultPhase::checkpoint);
  const auto started = replica_.group().agree(options_.checkpoints->is_free()).and_then([&] {
    return start_write(epoch, /*is_last=*/false);
  });
  if (!started && options_.events.checkpoint_skipped)
    options_.events.checkpoint_skipped(replica_.state().step, started.error());
}

Result<void> Checkpointer::write_final(const quorum::EpochRecord& epoch) {
  if (options_.checkpoints == nullptr) return {};
  membership_.set_phase(quorum::Phase::checkpointing);
  if (options_.events.saving) options_.events.saving(replica_.state().step);
  TESON_TRY_VOID(wait());
  options_.inject(replica_.state().step, job::FaultPhase::checkpoint);
  TESON_TRY_VOID(start_write(epoch, /*is_last=*/true));
  TESON_TRY_VOID(wait());
  const auto last = options_.checkpoints->last();
  if (last && !last->written) return Failure(last->written.error());
  return {};
}

Result<void> Checkpointer::wait() {
  constexpr Duration sign_of_life = std::chrono::milliseconds(100);
  if (options_.checkpoints == nullptr) return {};
  while (true) {
    auto waited = options_.checkpoints->wait(sign_of_life);
    if (waited || waited.error().kind != ErrorKind::timed_out) return waited;
    membership_.add_progress();
  }
}

Result<void> Checkpointer::start_write(const quorum::EpochRecord& epoch, bool is_last) {
  checkpoint::AsyncWriter& writer = *options_.checkpoints;
  auto meta = checkpoint_meta(replica_);
  meta.incarnation = epoch.incarnation;
  meta.epoch = static_cast<std::uint64_t>(epoch.epoch);
  return writer.start(std::move(meta), checkpoint_state(replica_, writer.take_memory(), is_last));
}

}  // namespace teson::train
