#include "teson/train/script/catch_up.h"

#include <algorithm>
#include <cstring>
#include <iterator>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/train/script/agreement.h"

namespace teson::train {
namespace {

struct LoggedRound {
  Claims claims;
  Values values;
  std::optional<GradientSample> sample{};  // of a witness
};

Claims claims_of(const GradientSample& sample) {
  return fmt::format("the gradient\t{}\n", sample.digest);
}

checkpoint::Source source_of(const FeedRecord& snapshot) {
  const std::span<const std::byte> data = snapshot.data();
  return {data.size(),
          [data, kept = snapshot.memory](std::uint64_t offset,
                                         std::span<std::byte> into) -> Result<void> {
            if (offset > data.size() || into.size() > data.size() - offset)
              return fail(ErrorKind::failed, "the state from the leader is cut short");
            std::memcpy(into.data(), data.data() + offset, into.size());
            return {};
          }};
}

}  // namespace

OnProgress CatchUp::progress() const {
  return [this] { membership_.add_progress(); };
}

void CatchUp::disconnect() {
  link_.reset();
  feed_.disconnect();
}

void CatchUp::close() {
  disconnect();  // After the script's end, the last epoch's link is still there.
  feed_.close();
  due_ = Due::nothing;
}

// Returns whether a learner needs a snapshot. A follower that cannot go on ends.
Result<bool> CatchUp::connect() {
  struct Standing {
    std::int64_t leads, first;  // of a leader
    std::int64_t next;          // of a follower, or -1
  };
  const quorum::StartOrder& order = holders_.whole_order();
  membership_.set_phase(quorum::Phase::waiting_for_peers);
  TESON_TRY(link_, options_.connect(order.record, order.rank));
  const Standing own{holders_.leads() ? 1 : 0, feed_.first(), place_ ? place_->next : -1};
  TESON_TRY(const auto all, gather_values(*link_, own));
  const auto leader = std::ranges::max_element(all, {}, &Standing::leads);
  leader_ = static_cast<int>(leader - all.begin());
  if (place_ && (place_->leader != quorum::instance_of(order.record, leader_) ||
                 place_->next < leader->first))
    return fail(ErrorKind::failed, "the log that it was catching up with is lost");
  if (!holders_.leads()) return false;
  std::vector<Feed::Follower> followers;
  for (std::size_t rank = 0; rank < all.size(); ++rank) {
    if (!order.record.members[rank].learner) continue;
    Feed::Follower& follower = followers.emplace_back(static_cast<int>(rank));
    if (all[rank].next >= 0) follower.next = all[rank].next;
  }
  feed_.connect(*link_, followers);
  return !std::ranges::all_of(followers, [](const auto& each) { return each.next.has_value(); });
}

void CatchUp::add(FeedRecord record) {
  record.head.nonce = replica_.cipher().fresh_nonce();
  record.apply(replica_.cipher());
  feed_.add(std::move(record), progress());
}

Result<void> CatchUp::log(const Values& values) {
  if (!feed_.is_open()) return {};
  const Round& round = replica_.round();
  FeedRecord record{.head = {.counters = counters()}};
  LoggedRound logged{all_claims(round), values};
  if (round.kind == Round::Kind::step) {
    record.allocate(round.elements * sizeof(float));
    replica_.arrays().read(step_.sum(), {record.memory.get(), round.elements});
    logged.sample = step_.sample();
  }
  if (round.is_committed() && is_witness_due()) due_ = Due::state;
  record.text = net::encode(logged);
  add(std::move(record));
  return {};
}

Result<void> CatchUp::log_boundary() {
  if (!feed_.is_open()) return {};
  FeedRecord record{.head = {.kind = FeedRecord::Kind::boundary}};
  if (std::exchange(due_, Due::nothing) == Due::state) {
    TESON_TRY(record.text, replica_.fingerprint());
  }
  add(std::move(record));
  return {};
}

Result<bool> CatchUp::serve(const RoundLog& rounds) {
  if (!link_) {
    TESON_TRY(const bool needs_snapshot, replica_.group().agree_on(connect()));
    // Only one holder sends, since a script's state may have timings, which differ.
    if (needs_snapshot) {
      FeedRecord snapshot{.head = {.kind = FeedRecord::Kind::snapshot,
                                   .counters = counters(),
                                   .rounds = rounds.passed()}};
      TESON_TRY_VOID(replica_.save([&](auto bytes) { return snapshot.allocate(bytes).data(); }));
      add(std::move(snapshot));
      due_ = Due::gradient;
    }
  }
  TESON_TRY(const bool is_due, holders_.leads() ? should_admit() : false);
  TESON_TRY(const auto wishes, holders_.gather(std::uint8_t{is_due}));
  if (std::ranges::max(wishes) == 0) return false;
  if (holders_.leads()) TESON_TRY_VOID(replica_.group().agree(feed_.admit(progress())));
  TESON_TRY_VOID(holders_.admit(std::move(link_)));
  return true;
}

bool CatchUp::wants_step() {
  if (!link_ || due_ != Due::nothing) return true;
  if (!holders_.leads()) return false;
  const Feed::Lag lag = feed_.lag(replica_.state().step + 1);
  return lag.is_level || lag.is_full;
}

Result<bool> CatchUp::should_admit() {
  if (due_ != Due::nothing) return false;
  TESON_TRY(const auto lags, replica_.group().all_gather(feed_.lag(replica_.state().step)));
  const bool are_too_few = holders_.ranks().size() < replica_.config().cluster.min_replicas;
  if (are_too_few || std::ranges::all_of(lags, &Feed::Lag::is_level)) return true;
  const auto& wants_to_leave = options_.events.wants_to_leave;
  if (std::ranges::none_of(lags, &Feed::Lag::is_full))
    return wants_to_leave && wants_to_leave(holders_.epoch());
  const Feed::Lag slowest = std::ranges::max(lags, {}, &Feed::Lag::seconds);
  if (slowest.seconds >= Membership::announced_seconds_min) {
    membership_.announce(fmt::format(
        "cannot bring a new replica up to date beside training: that takes only {:.3g} MB/s. "
        "Training pauses for about {:.1f} s while it copies the rest",
        slowest.bandwidth / 1e6, slowest.seconds));
  }
  return true;
}

Result<void> CatchUp::connect_follower() {
  if (!holders_.order().learner)
    return fail(ErrorKind::failed, "the workers that it was catching up with are lost");
  if (!link_) TESON_TRY_VOID(replica_.group().agree_on(connect()));
  return {};
}

// A round is replayed only once the leader is known to be in a loop after it. Otherwise the end of
// the session could kill a follower while the script's last lines write its model.
bool CatchUp::can_go_on() {
  using enum FeedRecord::Kind;
  while (!received_.empty() && received_.front().head.kind == boundary)
    leaders_state_ = take().text;
  if (received_.empty() || received_.front().head.kind != round) return !received_.empty();
  return std::any_of(std::next(received_.begin()), received_.end(), [](const FeedRecord& later) {
    return later.head.kind != round || later.head.data_bytes > 0;
  });
}

// A replica's ranks get a record together or not at all, so that they have the same place.
Result<void> CatchUp::receive() {
  while (!can_go_on()) {
    TESON_TRY_VOID(connect_follower());
    TESON_TRY(auto record, replica_.group().agree_on(receive_record(*link_, leader_, progress())));
    if (record.head.kind != FeedRecord::Kind::admission)
      place_ = {quorum::instance_of(holders_.whole_order().record, leader_),
                record.head.number + 1};
    record.apply(replica_.cipher());
    received_.push_back(std::move(record));
  }
  return {};
}

FeedRecord CatchUp::take() {
  FeedRecord record = std::move(received_.front());
  received_.pop_front();
  return record;
}

Result<void> CatchUp::expect_same(const Result<Claims>& own, const Claims& leaders) const {
  TESON_TRY_VOID(own);
  return replica_.group().agree(expect_witness(*own, leaders, replica_.state().step));
}

Result<SavedState> CatchUp::learn(RoundLog& rounds) {
  TESON_TRY_VOID(receive());
  const FeedRecord snapshot = take();
  counters() = snapshot.head.counters;
  rounds.reset(snapshot.head.rounds);
  SavedState parts(static_cast<std::size_t>(replica_.group().size()));
  parts[static_cast<std::size_t>(replica_.group().rank())] = source_of(snapshot);
  return parts;
}

Result<Values> CatchUp::replay() {
  TESON_TRY_VOID(receive());
  const FeedRecord record = take();
  const Round& round = replica_.round();
  LoggedRound logged{"call\tthe top of a loop\n", {}};
  if (record.head.kind == FeedRecord::Kind::round) {
    TESON_TRY(logged, net::decode<LoggedRound>(record.text));
  }
  TESON_TRY_VOID(expect_claims(round, logged.claims, replica_.state().step));
  if (round.kind == Round::Kind::empty_step) counters() = record.head.counters;
  if (round.kind != Round::Kind::step) return std::move(logged.values);
  // The leader's pass also came before the step was counted, which an item may notice.
  GradientSample own;
  if (logged.sample.has_value()) {
    TESON_TRY(own, step_.compute_sample(logged.sample->wave));
  }
  TESON_TRY_VOID(step_.adopt_sum(record.memory.get(), logged.values));
  counters() = record.head.counters;
  if (logged.sample.has_value() &&
      (own.digest == unknown_digest || logged.sample->digest == unknown_digest))
    return std::move(logged.values);
  if (logged.sample) TESON_TRY_VOID(expect_same(claims_of(own), claims_of(*logged.sample)));
  return std::move(logged.values);
}

Result<bool> CatchUp::try_to_enter() {
  TESON_TRY_VOID(connect_follower());
  const Group& group = replica_.group();
  FeedReceipt receipt{.next = place_->next, .step = replica_.state().step};
  TESON_TRY_VOID(group.agree(send_receipt(*link_, leader_, receipt)));
  TESON_TRY_VOID(receive());
  if (!leaders_state_.empty())
    TESON_TRY_VOID(expect_same(replica_.fingerprint(), std::exchange(leaders_state_, {})));
  if (received_.front().head.kind != FeedRecord::Kind::admission) return false;
  received_.clear();
  receipt.is_last = 1;
  TESON_TRY_VOID(group.agree(send_receipt(*link_, leader_, receipt)));
  TESON_TRY_VOID(holders_.admit(std::move(link_)));
  place_.reset();
  return true;
}

}  // namespace teson::train
