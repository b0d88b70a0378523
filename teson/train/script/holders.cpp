#include "teson/train/script/holders.h"

#include <algorithm>
#include <utility>

#include "teson/base/log.h"
#include "teson/train/recovery/open_column.h"

namespace teson::train {

Holders::Holders(ScriptReplica& replica, Membership& membership, Connect connect_holders)
    : replica_(replica),
      membership_(membership),
      connect_holders_(std::move(connect_holders)),
      own_joined_at_(replica.state().step) {}

Result<void> Holders::wait_for_epoch() {
  if (stage_ != Stage::between_epochs) return {};
  membership_.set_phase(quorum::Phase::idle);
  TESON_TRY(order_, membership_.wait_start());
  stage_ = Stage::ordered;
  whole_.reset();
  if (!quorum::has_learners(order_.record)) return {};
  whole_ = order_;
  std::erase_if(order_.record.members, [](const auto& member) { return member.learner; });
  order_.rank = quorum::rank_of(order_.record, quorum::instance_of(whole_->record, whole_->rank));
  return {};
}

Result<void> Holders::connect() {
  if (order_.learner) return fail(ErrorKind::failed, "the other workers have gone on without it");
  return open_column(column_, order_, connect_holders_, replica_, membership_);
}

Result<void> Holders::meet() {
  struct Standing {
    std::int64_t joined_at, leads;
  };
  TESON_TRY(const auto all, gather(Standing{own_joined_at_, leads_ ? 1 : 0}));
  const auto leader = std::ranges::max_element(
      all, {}, [](const Standing& one) { return std::pair(one.leads, -one.joined_at); });
  leader_ = static_cast<int>(leader - all.begin());
  leads_ = leader_ == ranks().rank();
  joined_at_.clear();
  for (const Standing& one : all)
    joined_at_.push_back(one.joined_at);
  stage_ = Stage::connected;
  return {};
}

Result<void> Holders::admit(std::unique_ptr<comm::Communicator> all) {
  // The rest of the epoch's order has been carried out by now.
  const quorum::StartOrder whole = std::exchange(whole_, std::nullopt).value();
  order_ = {.record = whole.record, .rank = whole.rank, .outcome = {}, .learner = whole.learner};
  const Connect connected = [&](const quorum::EpochRecord&, int) { return std::move(all); };
  TESON_TRY_VOID(open_column(column_, order_, connected, replica_, membership_));
  for (quorum::Member& member : epoch().members)
    member.learner = false;
  // To the parts that read it, the epoch begins here.
  const TrainingState& state = replica_.state();
  epoch().base_step = state.step;
  epoch().verdict = quorum::Verdict::discard;
  if (!std::exchange(order_.learner, false)) return {};
  own_joined_at_ = state.step;
  return membership_.set_level(epoch().epoch, state.step, state.chain);
}

Result<void> Holders::leave(const Error& error) {
  stage_ = Stage::between_epochs;
  close_column(column_, replica_, membership_);
  if (!is_interruption(error.kind)) return Failure(error);
  log_info("script", "left epoch {}: {}", quorum::epoch_text(epoch().epoch), error.message);
  return {};
}

}  // namespace teson::train
