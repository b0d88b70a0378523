#include "teson/train/recovery/joiner.h"

#include <algorithm>
#include <chrono>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/train/recovery/follower.h"
#include "teson/train/recovery/member_addresses.h"
#include "teson/train/recovery/state_transfer.h"

namespace teson::train {
namespace {

/// A follower without a donor for so long enters, and the epoch finds out whose fault that is.
constexpr Duration without_donors_max = std::chrono::seconds(10);
/// The last gradient is a third of the state. More is missing only after a stall.
constexpr double missing_usual = 0.4;

}  // namespace

struct Joiner::Progress {
  bool has_advanced = false;  ///< any rank
  bool has_donors = true;     ///< all ranks, as the next two
  bool is_level = true;
  bool is_ready = true;
  double missing = 0;    ///< the largest fraction of a rank's state; a gradient is a third
  double backlog = 0;    ///< the same before this advance, with what was waiting to be applied
  double seconds = 0;    ///< that the slowest rank needs for its backlog
  double bandwidth = 0;  ///< of that rank, in bytes a second
};

Joiner::Joiner(Replica& replica, Membership& membership, std::optional<net::ChannelOptions> channel)
    : replica_(replica), membership_(membership), channel_(std::move(channel)) {}

Joiner::~Joiner() = default;

Result<void> Joiner::follow(const std::function<void(std::int64_t step)>& on_following) {
  Instant had_donors{};
  bool was_level = false, has_asked = false;
  while (channel_) {
    TESON_TRY(const auto donors, membership_.wait_donors());
    if (!donors) break;
    if (!follower_ || donors->incarnation != incarnation_) {
      follower_ = std::make_unique<Follower>(replica_, *channel_);
      incarnation_ = donors->incarnation;
      had_donors = now();
    }
    use_donors(donors->members);
    follower_->connect();
    TESON_TRY(const Progress progress, advance(nullptr));
    membership_.add_progress();
    if (on_following) on_following(std::max<std::int64_t>(follower_->schedule().newest_step(), 0));
    if (progress.has_donors) had_donors = now();
    if (progress.is_level && !has_asked && !std::exchange(was_level, true))
      follower_->tell_donors(CatchUpMessage::level);
    const bool enters = progress.is_ready || now() - had_donors > without_donors_max;
    if (enters && !std::exchange(has_asked, true)) membership_.ask_to_enter();
  }
  if (!follower_) return {};
  follower_->tell_donors(CatchUpMessage::entering);
  follower_->request_gradients();  // they arrive while the epoch is being connected
  return {};
}

Result<Joiner::Progress> Joiner::advance(const quorum::EpochRecord* target) {
  const CatchUpSchedule& schedule = follower_->schedule();
  const auto backlog_bytes =
      static_cast<double>(target != nullptr ? schedule.missing_bytes(target->base_step) : 0);
  const Result<bool> advanced = attempt([this] { return follower_->advance(); });
  TESON_TRY_VOID(replica_.group().agree(advanced ? Result<void>() : Failure(advanced.error())));
  const auto missing_bytes =
      static_cast<double>(target != nullptr ? schedule.missing_bytes(target->base_step) : 0);
  const Progress own{
      .has_advanced = *advanced,
      .has_donors = follower_->has_donors(),
      .is_level = target != nullptr
                      ? follower_->take_counters(target->base_step, target->base_chain)
                      : schedule.newest_step() >= 0 && schedule.is_level(schedule.newest_step()),
      .is_ready = schedule.advice() != CatchUpSchedule::Advice::follow,
      .missing = missing_bytes / std::max(1.0, static_cast<double>(schedule.state_bytes())),
      .backlog = backlog_bytes / std::max(1.0, static_cast<double>(schedule.state_bytes())),
      .seconds = schedule.bandwidth() > 0 ? backlog_bytes / schedule.bandwidth() : 0,
      .bandwidth = schedule.bandwidth()};
  TESON_TRY(const auto ranks, replica_.group().all_gather(own));
  Progress all = *std::ranges::max_element(ranks, {}, &Progress::seconds);
  for (const Progress& rank : ranks) {
    all.has_advanced |= rank.has_advanced;
    all.has_donors &= rank.has_donors;
    all.is_level &= rank.is_level;
    all.is_ready &= rank.is_ready;
    all.missing = std::max(all.missing, rank.missing);
    all.backlog = std::max(all.backlog, rank.backlog);
  }
  return all;
}

void Joiner::use_donors(const std::vector<quorum::Member>& members) {
  std::map<std::uint64_t, std::string> addresses;
  for (const quorum::Member& member : members) {
    if (member.learner) continue;
    addresses[member.id.instance] =
        donor_address(member, replica_.group().rank(), replica_.group().size());
  }
  follower_->set_donors(addresses);
}

Result<void> Joiner::level(const Column& column, const quorum::StartOrder& order) {
  const quorum::EpochRecord& record = order.record;
  std::vector<int> donors, learners;
  for (std::size_t rank = 0; rank < record.members.size(); ++rank)
    (record.members[rank].learner ? learners : donors).push_back(static_cast<int>(rank));
  if (donors.empty()) return fail(ErrorKind::aborted, "nobody in this epoch has the state");

  std::uint8_t needs_transfer = 0;
  if (order.learner) {
    TESON_TRY(const bool finishes, can_finish(column, record));
    needs_transfer = finishes ? 0 : 1;
  }
  const auto needs = gather_values(*column.communicator, needs_transfer);
  TESON_TRY_VOID(replica_.group().agree(needs ? Result<void>() : Failure(needs.error())));
  if (!contains(*needs, 1)) return order.learner ? finish(record) : Result<void>();
  follower_.reset();
  return replica_.group().agree(transfer_state(column, donors, learners, replica_.arrays(),
                                               replica_.state(),
                                               [this] { membership_.add_progress(); }));
}

Result<bool> Joiner::can_finish(const Column& column, const quorum::EpochRecord& record) {
  if (!follower_ || record.incarnation != incarnation_) return false;
  use_donors(record.members);
  TESON_TRY(const Progress progress, advance(&record));
  // On a saturated link, much of the pause can pass while the epoch is being connected.
  if (progress.backlog > missing_usual && progress.seconds >= Membership::announced_seconds_min) {
    membership_.announce(fmt::format(
        "cannot catch up beside training: its link ({:.3g} MB/s) carries less than one gradient "
        "per step. Training pauses for about {:.1f} s while it copies the rest",
        progress.bandwidth / 1e6, progress.seconds));
  }
  // A device's transport moves the whole state sooner than sockets move half of it.
  return progress.has_donors && (!column.transport || progress.missing <= 0.5);
}

// Nobody can commit without this replica, so the donors stay at the base step. If they are lost,
// the lighthouse begins another epoch.
Result<void> Joiner::finish(const quorum::EpochRecord& record) {
  while (true) {
    TESON_TRY_VOID(replica_.group().agree(membership_.check()));
    if (!follower_->has_donors()) follower_->connect();
    TESON_TRY(const Progress progress, advance(&record));
    if (progress.is_level) break;
    if (progress.has_advanced) membership_.add_progress();
  }
  follower_.reset();
  return {};
}

}  // namespace teson::train
