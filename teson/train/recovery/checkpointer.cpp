#include "teson/train/recovery/checkpointer.h"

#include <chrono>
#include <cstdint>
#include <numeric>
#include <utility>

#include "teson/base/thread.h"
#include "teson/checkpoint/async_writer.h"
#include "teson/plan/checkpoint_staging.h"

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

Result<void> Checkpointer::reclaim_state() {
  // Polls are counted instead of time, so that all ranks of the group give up together.
  constexpr auto poll = std::chrono::milliseconds(10);
  constexpr auto idle_polls_max = std::chrono::minutes(2) / poll;
  if (!loan_) return {};
  membership_.set_phase(quorum::Phase::checkpointing);
  checkpoint::AsyncWriter& writer = *options_.checkpoints;
  std::uint64_t unread = 0;
  for (std::int64_t idle_polls = 0; idle_polls < idle_polls_max; ++idle_polls) {
    const std::uint64_t own = writer.is_free() ? 0 : loan_->unread_bytes();
    TESON_TRY(const auto by_rank, replica_.group().all_gather(own));
    const std::uint64_t all = std::reduce(by_rank.begin(), by_rank.end());
    if (all == 0) break;
    if (std::exchange(unread, all) != all) idle_polls = 0;
    TESON_TRY_VOID(replica_.group().agree(membership_.check()));
    membership_.add_progress();
    sleep_for(poll);
  }
  recall_state();
  return {};
}

void Checkpointer::recall_state() {
  if (loan_) loan_->recall();
  loan_.reset();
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
  auto meta = replica_.describe_state();
  meta.incarnation = epoch.incarnation;
  meta.epoch = static_cast<std::uint64_t>(epoch.epoch);
  loan_.reset();
  if (replica_.arrays().on_device() || is_last || !plan::stages_checkpoints(replica_.config()))
    loan_.emplace();
  TESON_TRY(auto copy, replica_.copy_state(writer.take_memory(), loan_ ? &*loan_ : nullptr));
  return writer.start(std::move(meta), std::move(copy));
}

}  // namespace teson::train
