#include <algorithm>
#include <cmath>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/base/log.h"
#include "teson/base/random.h"
#include "teson/quorum/deal.h"
#include "teson/train/membership.h"
#include "teson/train/memory_peak.h"
#include "teson/train/trainer.h"

namespace teson::train {

using quorum::Phase;

// One step as a transaction: compute, reduce, vote, commit, apply.
Result<void> Trainer::run_step(Epoch& epoch) {
  const std::int64_t step = replica_.state().step + 1;
  step_began_ = now();
  TESON_TRY_VOID(membership_.begin_step(epoch.epoch, step));
  // What is dealt, held and reduced between groups are waves: a lane for each rank of a group.
  auto waves = quorum::lanes_by_member(epoch, step);
  auto held = quorum::nodes_by_member(epoch, step);
  auto finals = quorum::finals_by_member(epoch, step, digests_.size());

  std::size_t waves_in_sum = 0;
  for (const auto& list : waves)
    waves_in_sum += list.size();
  const auto& batch = replica_.config().batch;
  step_tokens_ = static_cast<std::int64_t>(waves_in_sum) * group().size() * batch.microbatches *
                 batch.sequences * batch.sequence_length;

  // Where every tile of the sum is final at somebody already, there is nothing left to compute.
  bool all_final = !finals.empty();
  for (std::size_t tile = 0; tile < digests_.size() && all_final; ++tile) {
    all_final =
        std::any_of(finals.begin(), finals.end(), [tile](const auto& of) { return of[tile] != 0; });
  }
  const auto rank = static_cast<std::size_t>(communicator_->rank());
  if (all_final) {
    for (auto& nodes : held)
      nodes.clear();
  } else {
    const Instant began = now();
    TESON_TRY_VOID(compute_waves(epoch, waves[rank]));
    compute_time_ = now() - began;
    apply_time_ = began - committed_;
  }
  if (!all_final || ledger_.step != step) note_ledger(epoch, waves);
  TESON_TRY_VOID(reduce(epoch, held, finals));
  // Without a lane computed in this epoch the votes say nothing about samples.
  TESON_TRY(const auto outcome, vote(epoch, !all_final));
  TESON_TRY_VOID(apply(outcome, epoch));
  return after_step(epoch, outcome.checkpoint);
}

Result<void> Trainer::compute_waves(const Epoch& epoch, const std::vector<std::int32_t>& waves) {
  membership_.set_phase(Phase::compute);
  for (const std::int32_t wave : waves) {
    if (gradients_.holds(wave)) continue;
    TESON_TRY_VOID(membership_.hold_lane(epoch.epoch, wave));
    const bool poison = inject(replica_.state().step + 1, job::FaultPhase::compute);
    float* buffer = gradients_.begin_lane();
    // Fenced or not, the wave is this group's to finish: it stays in the deal of the next epoch.
    auto samples = replica_.compute_wave(wave, buffer, [this] { membership_.add_progress(); });
    if (!samples) {
      gradients_.drop_lane();
      return Failure(samples.error());
    }
    if (poison) replica_.poison(buffer);
    if (!membership_.votes()) replica_.set_flag(buffer, stop_requested_);
    gradients_.finish_lane(wave);
    std::copy(samples->begin(), samples->end(), samples_.begin() + wave * group().size());
    membership_.add_progress();
    TESON_TRY_VOID(membership_.check());
  }
  return {};
}

// Who contributed which lane. Every group writes down the whole step, so that the record does not
// depend on one group's survival. The samples of other groups' lanes are the planned ones: a step
// whose votes say otherwise is not committed.
void Trainer::note_ledger(const Epoch& epoch, const std::vector<std::vector<std::int32_t>>& waves) {
  const std::int64_t step = replica_.state().step + 1;
  ledger_ = {step, static_cast<std::uint64_t>(epoch.epoch), {}};
  planned_.assign(waves.size(), {});
  for (std::size_t rank = 0; rank < waves.size(); ++rank) {
    for (const std::int32_t wave : waves[rank]) {
      // Where others had the whole sum already, nothing was computed.
      const bool own = static_cast<int>(rank) == communicator_->rank() && gradients_.holds(wave);
      for (int lane = wave * group().size(); lane < (wave + 1) * group().size(); ++lane) {
        const auto planned = replica_.planned_samples(step - 1, lane);
        const auto samples = own ? samples_[static_cast<std::size_t>(lane)] : planned;
        planned_[rank].sample_hash += planned.hash;
        ++planned_[rank].lanes;
        ledger_.lanes.push_back(
            {lane, epoch.members[rank].id.replica, samples.samples, samples.hash});
      }
    }
  }
  std::sort(ledger_.lanes.begin(), ledger_.lanes.end(),
            [](const auto& a, const auto& b) { return a.lane < b.lane; });
}

Result<quorum::Vote> Trainer::own_vote(const Epoch& epoch) {
  struct Shard {
    std::uint64_t gradient = 0;
    std::uint64_t state = 0;
    std::int64_t memory_peak = 0;
  };
  const Shard own{hash64(std::as_bytes(std::span(digests_))),
                  replica_.state_digest(votes_on_checkpoint()),
                  memory_peak(replica_.own_common_bytes())};
  TESON_TRY(const auto shards, group().all_gather(own));
  quorum::Vote vote;
  vote.epoch = epoch.epoch;
  vote.step = replica_.state().step + 1;
  memory_peaks_.clear();
  for (const Shard& shard : shards) {
    vote.digest = mix({vote.digest, shard.gradient});
    vote.state_digest = mix({vote.state_digest, shard.state});
    memory_peaks_.push_back(shard.memory_peak);
  }
  for (const auto& entry : ledger_.lanes) {
    if (entry.replica != options_.replica) continue;
    vote.sample_hash += entry.sample_hash;
    ++vote.lanes_computed;
  }
  // Without votes the wish travels in the sum, which is the same on all ranks.
  const bool stop = membership_.votes() ? stop_requested_.load() : replica_.any_flag(sum_);
  vote.stop_requested = stop ? 1 : 0;
  vote.checkpoint_requested = checkpoint_requested_ ? 1 : 0;
  vote.compute_ns = compute_time_.count();
  vote.apply_ns = apply_time_.count();
  return vote;
}

Result<quorum::Outcome> Trainer::vote(Epoch& epoch, bool hold_against_plan) {
  TESON_TRY(const auto own, own_vote(epoch));
  if (!membership_.votes()) {
    TESON_TRY(sum_of_squares_, replica_.sum_of_squares(sum_));
    return group().from_leader<quorum::Outcome>(quorum::decide(std::span(&own, 1)).outcome);
  }
  TESON_TRY_VOID(membership_.prepare(own));
  inject(own.step, job::FaultPhase::vote);
  // A group has one vote. The norm needs no word of the others: it is found while the votes travel.
  std::vector<quorum::Vote> votes(static_cast<std::size_t>(communicator_->size()));
  std::optional<comm::Work> exchange;
  if (group().leads()) {
    exchange = communicator_->all_gather(std::as_bytes(std::span(&own, 1)),
                                         std::as_writable_bytes(std::span(votes)));
  }
  auto norm = attempt([&] { return replica_.sum_of_squares(sum_); });
  Result<void> exchanged =
      exchange ? exchange->wait() : Result<void>();  // `votes` is in use till then
  TESON_TRY(sum_of_squares_, std::move(norm));
  Result<Decided> decided;
  if (group().leads())
    decided = exchanged ? decide(epoch, votes, hold_against_plan) : Failure(exchanged.error());
  TESON_TRY(const auto agreed, group().from_leader(std::move(decided)));
  TESON_TRY_VOID(membership_.commit(epoch.epoch, agreed.outcome));
  for (std::size_t rank = 0; rank < agreed.lanes.size(); ++rank)
    epoch.members[rank].lanes = agreed.lanes[rank];
  return agreed.outcome;
}

// What all votes together say; whoever differs is reported.
Result<Trainer::Decided> Trainer::decide(const Epoch& epoch, const std::vector<quorum::Vote>& votes,
                                         bool hold_against_plan) {
  const std::int64_t step = replica_.state().step + 1;
  const auto result = quorum::decide(votes);
  TESON_TRY_VOID(expect_equal_states(epoch, result));
  if (!result.unanimous()) {
    membership_.report_mismatch(epoch.epoch, step, result.mismatched);
    return fail(ErrorKind::aborted, fmt::format("the votes on step {} differ", step));
  }
  const auto off_plan =
      hold_against_plan ? quorum::ranks_off_plan(votes, planned_) : std::vector<int>{};
  if (!off_plan.empty()) {
    membership_.report_mismatch(epoch.epoch, step, off_plan);
    return fail(ErrorKind::aborted,
                fmt::format("ranks {} computed other samples than step {} is made of",
                            fmt::join(off_plan, ", "), step));
  }
  if (votes_on_checkpoint()) verified_step_ = step - 1;
  return Decided{result.outcome, balance(epoch, votes)};
}

// The leaders of all groups come to the same lanes; one of them tells who is slow.
std::vector<std::int32_t> Trainer::balance(const Epoch& epoch,
                                           const std::vector<quorum::Vote>& votes) {
  auto judgement = balance_.add(votes, epoch);
  for (const auto& slow : judgement.stragglers) {
    if (!speaks_for_job() || !options_.events.slow) break;
    options_.events.slow({.replica = epoch.members[static_cast<std::size_t>(slow.rank)].id.replica,
                          .ratio = slow.ratio,
                          .phase = std::string(quorum::to_string(slow.phase))});
  }
  return std::move(judgement.lanes);
}

// A checkpoint is worth the more if all of the state it holds was compared: the next vote does
// that.
bool Trainer::votes_on_checkpoint() const {
  const std::int64_t every = replica_.config().checkpoint.every;
  return every > 0 && replica_.state().step % every == 0;
}

Result<void> Trainer::expect_equal_states(const Epoch& epoch, const quorum::VoteResult& result) {
  if (!result.states_differ) return {};
  const std::int64_t step = replica_.state().step + 1;
  job::StateReport difference{
      epoch.incarnation, step, std::max(verified_step_, step - 1 - Replica::state_parts), {}};
  // Nobody can be named without a majority, nor where somebody may have copied the damage.
  if (result.mismatched.size() < epoch.members.size() && copied_step_ <= difference.clean_step) {
    for (const int rank : result.mismatched)
      difference.replicas.push_back(epoch.members[static_cast<std::size_t>(rank)].id.replica);
  }
  if (options_.events.states_differ) options_.events.states_differ(difference);
  return fail(ErrorKind::aborted, fmt::format("the states before step {} differ", step));
}

Result<void> Trainer::apply(const quorum::Outcome& outcome, const Epoch& epoch) {
  committed_ = now();
  membership_.set_phase(Phase::applying);
  inject(replica_.state().step + 1, job::FaultPhase::apply);
  auto& state = replica_.state();
  is_whole_ = false;
  TESON_TRY(const auto applied, replica_.apply(sum_, sum_of_squares_, step_tokens_));
  state.chain = quorum::chain_next(state.chain, outcome);
  is_whole_ = true;
  TESON_CHECK(state.step == outcome.step, state.step, outcome.step);
  gradients_.clear();

  if (outcome.stop) ended_ = job::EndKind::stopped;
  const int limit = replica_.config().train.nan_limit;
  if (applied.skipped && state.skipped_in_a_row >= limit) {
    ended_ = job::EndKind::failed;
    end_reason_ = fmt::format(
        "the loss or the gradient was not finite in {} steps in a row, from step {} on; they were "
        "skipped. Go back (--rewind STEP, or --start-anew) with a lower "
        "optimizer.learning_rate or with data.skip_batches",
        state.skipped_in_a_row, state.step - state.skipped_in_a_row + 1);
  }
  if (!options_.events.committed) return {};
  const double seconds = to_seconds(now() - step_began_);
  job::StepReport report{.replica = options_.replica,
                         .committed = committed_,
                         .incarnation = epoch.incarnation,
                         .step = {},
                         .ledger = ledger_,
                         .memory_peaks = memory_peaks_};
  auto& record = report.step;
  record.step = state.step;
  record.batch = replica_.samples().batch_of(state.step - 1) + 1;
  record.loss = applied.loss;
  record.tokens = state.tokens;
  record.tokens_per_s = seconds > 0 ? static_cast<double>(applied.tokens) / seconds : 0;
  record.learning_rate = applied.learning_rate;
  record.gradient_norm = applied.gradient_norm;
  record.seconds = seconds;
  record.replicas = static_cast<int>(epoch.members.size());
  record.epoch = static_cast<std::uint64_t>(epoch.epoch);
  record.skipped = applied.skipped;
  options_.events.committed(report);
  return {};
}

}  // namespace teson::train
