#include "teson/train/script/rounds.h"

#include <algorithm>
#include <span>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/quorum/deal.h"
#include "teson/train/script/agreement.h"

namespace teson::train {
namespace {

/// A script whose steps follow each other faster than this needs no empty ones.
constexpr Duration step_awaited = std::chrono::milliseconds(500);

// Only the top of a loop can be saved. The last one covers a mistake in the code after the loop.
bool is_checkpoint_due(const job::CheckpointSection& wanted, std::int64_t step,
                       const Round& round) {
  if (wanted.every > 0 && step % wanted.every == 0) return true;
  return step + 1 == round.steps_planned && (wanted.every > 0 || wanted.interval != "off");
}

}  // namespace

Rounds::Rounds(ScriptReplica& replica, Membership& membership, TrainerOptions options,
               Connect connect_holders)
    : replica_(replica),
      membership_(membership),
      options_(std::move(options)),
      holders_(replica, membership, std::move(connect_holders)),
      step_(replica, membership, options_, holders_),
      catch_up_(replica, membership, options_, holders_, step_),
      checkpointer_(replica, membership, options_) {
  if (!options_.inject) options_.inject = [](std::int64_t, job::FaultPhase) { return false; };
  if (!replica.group().leads()) options_.events = {};  // the first rank tells for all
  replica.join(membership);
}

// The column may still be running an all-reduce in the step's buffers.
Rounds::~Rounds() {
  (void)leave({ErrorKind::failed, ""});
}

Result<void> Rounds::leave(const Error& error) {
  catch_up_.disconnect();
  return holders_.leave(error);
}

template <typename Attempt>
auto Rounds::in_any_epoch(const Attempt& attempt) -> decltype(attempt()) {
  replica_.set_in_script(false);
  while (true) {
    TESON_TRY_VOID(holders_.wait_for_epoch());
    auto result = attempt();
    if (result || stopped_) {
      replica_.set_in_script(true);
      return result;
    }
    TESON_TRY_VOID(leave(result.error()));
  }
}

Result<SavedState> Rounds::begin() {
  return in_any_epoch(
      [this] { return holders_.order().learner ? catch_up_.learn(log_) : Result<SavedState>(); });
}

Result<void> Rounds::enter_epoch() {
  if (holders_.is_connected()) return {};
  TESON_TRY_VOID(holders_.connect());
  return begin_epoch(/*was_learner=*/false);
}

Result<void> Rounds::expect_same_epoch() const {
  return replica_.group().agree(membership_.check());
}

Result<void> Rounds::begin_epoch(bool was_learner) {
  is_new_epoch_ = has_new_holders_ = true;
  if (options_.events.entered) options_.events.entered(holders_.epoch().epoch, was_learner);
  TESON_TRY_VOID(holders_.meet());
  if (!holders_.has_learners()) catch_up_.close();
  TESON_TRY_VOID(log_.reconcile(replica_.group(), holders_.ranks(), replica_.cipher(),
                                [this] { membership_.add_progress(); }));
  return step_.begin_epoch();
}

Result<SharedValues> Rounds::run(const Round& round) {
  TESON_CHECK(!round.items.empty());
  TESON_CHECK(round.kind != Round::Kind::step || replica_.group().size() == 1 ||
              std::ssize(round.items) <= replica_.config().batch.lanes);
  replica_.begin_round(round);
  if (catch_up_.is_following()) return in_any_epoch([this] { return replay(); }).map(share);
  if (round.is_committed()) {
    step_.begin(catch_up_.is_witness_due());
    return in_any_epoch([this] { return step(); }).map(share);
  }
  const Instant began = now();
  ItemValues known;
  auto result = in_any_epoch([&]() -> Result<SharedValues> {
    TESON_TRY(auto values, map(known));
    if (!stopped_) TESON_TRY_VOID(catch_up_.log(*values));
    return values;
  });
  if (round.kind == Round::Kind::poll) step_.add_waiting(now() - began);
  return result;
}

Result<Values> Rounds::replay() {
  TESON_TRY(auto values, catch_up_.replay());
  log_.reset(replica_.round().is_committed() ? 0 : log_.passed() + 1);
  if (replica_.round().is_committed()) stepped_at_ = now();
  return values;
}

// Returns false if the others have passed this worker's next round, which is then in the log.
Result<bool> Rounds::enter_unless_behind() {
  if (log_.next() == nullptr) TESON_TRY_VOID(enter_epoch());
  return log_.next() == nullptr;
}

Result<bool> Rounds::reach_guard(std::uint64_t place) {
  if (catch_up_.is_following() || stopped_) return false;
  return in_any_epoch([&]() -> Result<bool> {
    while (true) {
      TESON_TRY(const bool is_level, enter_unless_behind());
      if (is_level) TESON_TRY_VOID(expect_same_epoch());
      if (!is_level || holders_.leads()) return is_level;
      TESON_TRY(const bool has_passed, meet_at_guard(holders_, place));
      if (has_passed) return false;
    }
  });
}

Result<void> Rounds::leave_guard(std::uint64_t place) {
  return in_any_epoch([&]() -> Result<void> {
    TESON_TRY(const bool is_level, enter_unless_behind());
    if (!is_level) return {};
    TESON_TRY_VOID(expect_same_epoch());
    TESON_TRY_VOID(meet_at_guard(holders_, place));
    return {};
  });
}

// `known` outlives the epoch, so only the items of a lost worker are computed again.
Result<SharedValues> Rounds::map(ItemValues& known) {
  const Round& round = replica_.round();
  TESON_TRY(const bool is_level, enter_unless_behind());
  if (!is_level) {
    const RoundLog::Entry* const logged = log_.next();
    if (logged->claims != claims_digest(round)) {
      return fail(ErrorKind::invalid,
                  "the workers have diverged: the others have made another call, or "
                  "passed other items, where this one is at {}",
                  call_of(round));
    }
    log_.skip();
    return logged->values;
  }
  TESON_TRY_VOID(expect_agreement(holders_, round, "", replica_.state().step, membership_.check()));
  // All holders have come this far. Before the first step, a worker that starts late would be a
  // holder too, and would need the whole log.
  if (stepped_at_) log_.reset(log_.passed());
  const auto gather = [this](const ItemValues& own) {
    return gather_items(replica_.group(), holders_.ranks(), replica_.cipher(), own,
                        [this] { membership_.add_progress(); });
  };
  ItemValues all;
  if (std::exchange(is_new_epoch_, false)) {
    TESON_TRY(all, gather(known));
  }
  TESON_TRY_VOID(compute_items(all, known));
  const bool is_poll = round.kind == Round::Kind::poll;
  if (is_poll && wants_step()) known[round.items.size()] = "step";
  TESON_TRY(auto others, gather(known));
  all.merge(others);
  if (is_poll) all.try_emplace(round.items.size());
  const std::size_t count = round.items.size() + (is_poll ? 1 : 0);
  TESON_TRY(auto values, in_order(std::move(all), count).map(share));
  log_.add({claims_digest(round), values});
  return values;
}

// For the controller, a session has begun, and a recovery has ended, only with the next step.
bool Rounds::wants_step() {
  if (!stepped_at_ || options_.requests->stop) return true;
  if (now() - *stepped_at_ < step_awaited) return false;
  if (has_new_holders_ || (options_.requests->checkpoint && !step_.has_diverged())) return true;
  if (holders_.has_learners()) return catch_up_.wants_step();
  return options_.events.wants_to_leave && options_.events.wants_to_leave(holders_.epoch());
}

Result<void> Rounds::compute_items(const ItemValues& done, ItemValues& known) {
  const Round& round = replica_.round();
  if (round.kind == Round::Kind::load) return load_items(done, known);
  const comm::Communicator& replicas = holders_.ranks();
  std::vector<std::size_t> dealt;  // to this replica
  int turn = round.kind == Round::Kind::map ? 0 : holders_.leader();
  for (std::size_t index = 0; index < round.items.size(); ++index) {
    if (!done.contains(index) && turn++ % replicas.size() == replicas.rank())
      dealt.push_back(index);
  }
  const auto place = static_cast<std::size_t>(replica_.place_in_wave());
  // The leader runs its items alone, since they may write files.
  const int ranks_per_item = round.kind == Round::Kind::map ? replica_.ranks_per_lane() : 1;
  for (const auto wave :
       chunks_of(std::span(dealt), static_cast<std::size_t>(replica_.lanes_per_wave()))) {
    const Item item{.index = wave[place < wave.size() ? place : 0],
                    .ranks = ranks_per_item * static_cast<int>(wave.size())};
    TESON_TRY(auto value, replica_.compute(item));
    if (replica_.group().rank() < item.ranks) known[item.index] = std::move(value);
    TESON_TRY_VOID(expect_same_epoch());
  }
  return {};
}

// This is the deal of a step that no failure interrupts: see ScriptStep::deal_waves.
Result<void> Rounds::load_items(const ItemValues& done, ItemValues& known) {
  const comm::Communicator& replicas = holders_.ranks();
  const auto waves = quorum::buddy_deal(quorum::choose_weights(replica_.waves(), replicas.size()));
  for (const int wave : waves[static_cast<std::size_t>(replicas.rank())]) {
    const int lane = wave * replica_.lanes_per_wave() + replica_.place_in_wave();
    const std::size_t end = std::min(replica_.first_item(lane + 1), replica_.round().items.size());
    for (std::size_t index = replica_.first_item(lane); index < end; ++index) {
      if (done.contains(index)) continue;
      TESON_TRY(known[index], replica_.compute({.index = index}));
    }
  }
  return {};
}

Result<Values> Rounds::step() {
  const Round& round = replica_.round();
  quorum::Outcome outcome = holders_.order().outcome;
  committed_in_.reset();
  if (!std::exchange(holders_.order().apply_prepared, false)) {
    TESON_TRY_VOID(enter_epoch());
    Claims digests;
    if (holders_.ranks().size() > 1) {
      TESON_TRY(digests, replica_.digests(step_.compares_whole()));
    }
    const std::int64_t taken = replica_.state().step;
    auto begun = membership_.check();
    if (begun) begun = membership_.begin_step(holders_.epoch().epoch, taken + 1);
    TESON_TRY_VOID(expect_agreement(holders_, round, digests, taken, begun));
    is_new_epoch_ = false;
    TESON_TRY(outcome, step_.commit());
    committed_in_ = holders_.epoch().epoch;
  }
  TESON_TRY(auto values, step_.apply(outcome));
  if (stopped_) return values;
  TESON_TRY_VOID(catch_up_.log(values));
  log_.reset(0);
  stepped_at_ = now();
  has_new_holders_ = false;
  // What an earlier step has asked for is still due if no boundary has come since.
  outcome.stop |= (outcome_ && outcome_->stop) || outcome.step >= replica_.config().train.steps;
  outcome.checkpoint |= (outcome_ && outcome_->checkpoint) ||
                        is_checkpoint_due(replica_.config().checkpoint, outcome.step, round);
  outcome.checkpoint &= !step_.has_diverged();  // or it would replace the last good one
  has_taken_last_step_ = round.is_last;
  outcome_ = outcome;
  if (!committed_in_) return values;
  // The step stands, whatever becomes of the audit.
  if (const auto audited = step_.audit_if_due(round.is_last || outcome.stop); !audited)
    TESON_TRY_VOID(leave(audited.error()));
  return values;
}

Result<void> Rounds::follow_at_boundary() {
  if (options_.events.following) options_.events.following(replica_.state().step);
  TESON_TRY(const bool has_entered, catch_up_.try_to_enter());
  if (!has_entered) return {};
  // From here on the others count on this rank, so it keeps the state whatever happens.
  const auto begun = begin_epoch(/*was_learner=*/true);
  return begun ? begun : leave(begun.error());
}

Result<void> Rounds::boundary() {
  boundary_step_ = replica_.state().step;
  if (stopped_) return replica_.state().step > stopped_->step ? Failure(end({})) : Result<void>();
  if (catch_up_.is_following()) return in_any_epoch([this] { return follow_at_boundary(); });
  if ((outcome_ && outcome_->stop) || replica_.state().step >= replica_.config().train.steps)
    return finish({.kind = Round::Kind::stop, .claims = "call\ta stop\n"});
  if (!outcome_) return {};
  replica_.set_in_script(false);
  TESON_TRY_VOID(catch_up_.log_boundary());
  if (const auto done = at_boundary(); !done) TESON_TRY_VOID(leave(done.error()));
  replica_.set_in_script(true);
  return {};
}

// It enters no epoch, since the others may have passed the boundary before they heard of one.
Result<void> Rounds::at_boundary() {
  const bool is_due = std::exchange(outcome_, std::nullopt).value().checkpoint;
  const bool may_raise = boundary_step_ == save_step_ && !step_.has_diverged();
  if (is_due || may_raise) {
    options_.requests->checkpoint = false;
    if (may_raise) TESON_TRY_VOID(checkpointer_.wait());
    if (holders_.leads()) checkpointer_.start(holders_.epoch());
    const auto reclaimed = checkpointer_.reclaim_state();
    checkpointer_.recall_state();
    TESON_TRY_VOID(reclaimed);
    // A shard that raised after its own part would end the others before they have written theirs.
    if (may_raise && holders_.leads()) TESON_TRY_VOID(replica_.group().agree(checkpointer_.wait()));
  }
  if (!holders_.is_connected() || committed_in_ != holders_.epoch().epoch) return {};
  if (holders_.has_learners()) {
    TESON_TRY_VOID(wait_for_guards(holders_));
    TESON_TRY(const bool has_admitted, catch_up_.serve(log_));
    if (has_admitted) TESON_TRY_VOID(begin_epoch(/*was_learner=*/false));
  }
  // Followers need the leader's log, so the leader admits them before it leaves.
  if (holders_.leads() && holders_.has_learners()) return {};
  const TrainerEvents& events = options_.events;
  if (events.wants_to_leave && events.wants_to_leave(holders_.epoch()) &&
      !step_.has_unaudited_steps())
    events.may_leave(replica_.state().step);
  return {};
}

Error Rounds::end(Claims claims) {
  const Round round{.kind = Round::Kind::end, .claims = std::move(claims)};
  if (!stopped_) return finish(round).error();
  (void)expect_agreement(holders_, round, "", stopped_->step);  // All wait for the leader's record.
  return {ErrorKind::aborted, "the rehearsal is over"};
}

// The leader of each later epoch does what the one before it may have left undone. It succeeds only
// to begin a rehearsal.
Result<void> Rounds::finish(const Round& round) {
  replica_.begin_round(round);
  // The leader is still in a loop, so this fails with the place at which they differ.
  if (catch_up_.is_following()) return Failure(in_any_epoch([this] { return replay(); }).error());
  while (true) {
    TESON_TRY_VOID(in_any_epoch([&] { return agree_on_end(round); }));
    if (stopped_) return {};
    replica_.set_in_script(false);
    holders_.finish_epoch();
  }
}

Result<void> Rounds::agree_on_end(const Round& round) {
  TESON_TRY_VOID(enter_epoch());
  TESON_TRY(const Claims digests, replica_.digests(/*whole=*/true));
  TESON_TRY_VOID(
      expect_agreement(holders_, round, digests, replica_.state().step, membership_.check()));
  TESON_TRY_VOID(step_.compare_last_states());
  const bool stops = round.kind == Round::Kind::stop;
  TESON_TRY(const auto end, holders_.leads() ? report_end(stops) : job::RunEnd());
  return stops ? begin_rehearsal(end) : Result<void>();
}

Result<void> Rounds::begin_rehearsal(const job::RunEnd& leaders) {
  const bool has_saved =
      leaders.kind == job::EndKind::stopped && outcome_ && options_.checkpoints != nullptr;
  membership_.set_phase(quorum::Phase::idle);
  TESON_TRY(const auto ends, replica_.group().texts_from_leaders(
                                 holders_.ranks(), has_saved ? net::encode(leaders) : ""));
  const std::string& end = ends.at(static_cast<std::size_t>(holders_.leader()));
  if (end.empty()) {
    // The second report tells the controller not to wait for a witness.
    if (holders_.leads() && options_.events.finished) options_.events.finished(leaders);
    return {};
  }
  TESON_TRY(stopped_, net::decode<job::RunEnd>(end));
  options_.events = {};
  options_.inject = [](std::int64_t, job::FaultPhase) { return false; };
  return {};
}

Result<job::RunEnd> Rounds::report_end(bool stops) {
  job::RunEnd end{.kind = stops ? job::EndKind::stopped : job::EndKind::completed,
                  .step = replica_.state().step,
                  .replica = options_.replica};
  membership_.set_phase(quorum::Phase::checkpointing);
  // Without a step before the stop, its checkpoint is the one that the job has started from.
  const auto written =
      stops && outcome_ ? checkpointer_.write_final(holders_.epoch()) : checkpointer_.wait();
  // Another rank of the group has died: it is started again as a whole.
  if (!written && written.error().kind == ErrorKind::disconnected) return Failure(written.error());
  if (!written) {
    end.kind = job::EndKind::failed;
    end.reason = fmt::format("the checkpoint of the last step, {}, was not written: {}", end.step,
                             written.error().message);
  }
  TESON_TRY(end.weights_sha256, replica_.weights_sha256());
  if (options_.events.finished) options_.events.finished(end);
  return end;
}

}  // namespace teson::train
