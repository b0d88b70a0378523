#include "teson/train/step/voter.h"

#include <algorithm>
#include <optional>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/hash.h"
#include "teson/base/random.h"
#include "teson/profile/scope.h"
#include "teson/train/state/sharded_state.h"
#include "teson/train/step/memory_peak.h"

namespace teson::train {

Result<quorum::Vote> Voter::own_vote(const Epoch& epoch, const Ballot& ballot) {
  struct Shard {
    std::uint64_t gradient = 0;
    std::uint64_t state = 0;
    std::int64_t memory_peak = 0;
  };
  std::uint64_t state = 0;
  if (epoch.members.size() > 1) {  // A single replica has nobody to compare its state with.
    TESON_TRY(state, profile::in_phase("state digest",
                                       [&] { return replica_.digest(follows_checkpoint()); }));
  }
  const Shard own{ballot.sum_digest, state, memory_peak(replica_.own_common_bytes())};
  TESON_TRY(const auto shards, replica_.group().all_gather(own));
  quorum::Vote vote;
  vote.epoch = epoch.epoch;
  vote.step = replica_.state().step + 1;
  memory_peaks_.clear();
  for (const Shard& shard : shards) {
    vote.digest = mix({vote.digest, shard.gradient});
    vote.state_digest = mix({vote.state_digest, shard.state});
    memory_peaks_.push_back(shard.memory_peak);
  }
  for (const auto& entry : ballot.ledger.lanes) {
    if (entry.replica != options_.replica) continue;
    vote.sample_hash += entry.sample_hash;
    ++vote.lanes_computed;
  }
  vote.stop_requested = ballot.stop ? 1 : 0;
  vote.checkpoint_requested = ballot.checkpoint ? 1 : 0;
  vote.audit_requested = ballot.audit ? 1 : 0;
  vote.compute_ns = ballot.compute_time.count();
  vote.apply_ns = ballot.apply_time.count();
  return vote;
}

Result<quorum::Outcome> Voter::vote(comm::Communicator& column, Epoch& epoch,
                                    const Ballot& ballot) {
  TESON_TRY(const auto own, own_vote(epoch, ballot));
  if (!membership_.votes()) {
    TESON_TRY_VOID(ballot.meanwhile());
    return replica_.group().from_leader<quorum::Outcome>(
        quorum::decide(std::span(&own, 1)).outcome);
  }
  // Only the leader prepares, exchanges and commits. The other ranks hear of all three at once.
  const bool leads = replica_.group().leads();
  const Result<void> prepared = membership_.prepare(own);
  if (prepared) options_.inject(own.step, job::FaultPhase::vote);
  std::vector<quorum::Vote> votes(static_cast<std::size_t>(column.size()));
  std::optional<comm::Work> exchange;
  if (leads && prepared) {
    exchange = column.all_gather(std::as_bytes(std::span(&own, 1)),
                                 std::as_writable_bytes(std::span(votes)));
  }
  const auto worked = attempt(ballot.meanwhile);
  const auto exchanged = exchange ? exchange->wait() : prepared;  // `votes` is in use till then
  TESON_TRY_VOID(worked);
  const auto commit = [&]() -> Result<Decided> {
    TESON_TRY_VOID(exchanged);
    TESON_TRY(auto decided, decide(epoch, votes, ballot, column.rank() == 0));
    TESON_TRY_VOID(membership_.commit(epoch.epoch, decided.outcome));
    return decided;
  };
  TESON_TRY(const auto agreed, replica_.group().from_leader(leads ? commit() : Result<Decided>()));
  for (std::size_t rank = 0; rank < agreed.lanes.size(); ++rank)
    epoch.members[rank].lanes = agreed.lanes[rank];
  is_audit_requested_ = agreed.audit;
  return agreed.outcome;
}

Result<Voter::Decided> Voter::decide(const Epoch& epoch, const std::vector<quorum::Vote>& votes,
                                     const Ballot& ballot, bool speaks_for_job) {
  const std::int64_t step = replica_.state().step + 1;
  const auto result = quorum::decide(votes);
  TESON_TRY_VOID(expect_equal_states(epoch, result));
  if (!result.unanimous()) {
    report_mismatch(epoch, result.mismatched);
    return fail(ErrorKind::aborted, "the votes on step {} differ", step);
  }
  const auto off_plan =
      ballot.planned.empty() ? std::vector<int>() : quorum::ranks_off_plan(votes, ballot.planned);
  if (!off_plan.empty()) {
    report_mismatch(epoch, off_plan);
    return fail(ErrorKind::aborted, "ranks {} computed other samples than step {} is made of",
                fmt::join(off_plan, ", "), step);
  }
  if (follows_checkpoint()) verified_step_ = step - 1;
  // All leaders come to the same lanes; one of them reports the stragglers.
  auto judgement = balance_.add(votes, epoch);
  for (const auto& slow : judgement.stragglers) {
    if (!speaks_for_job || !options_.events.slow) break;
    options_.events.slow({.replica = epoch.members[static_cast<std::size_t>(slow.rank)].id.replica,
                          .ratio = slow.ratio,
                          .phase = std::string(quorum::to_string(slow.phase))});
  }
  return Decided{result.outcome, std::move(judgement.lanes),
                 std::ranges::any_of(votes, &quorum::Vote::audit_requested)};
}

void Voter::report_mismatch(const Epoch& epoch, const std::vector<int>& ranks) const {
  std::vector<std::uint64_t> instances;
  for (const int rank : ranks)
    instances.push_back(quorum::instance_of(epoch, rank));
  membership_.report_mismatch(epoch.epoch, replica_.state().step + 1, instances);
}

bool Voter::follows_checkpoint() const {
  const std::int64_t every = replica_.config().checkpoint.every;
  return every > 0 && replica_.state().step % every == 0;
}

Result<void> Voter::expect_equal_states(const Epoch& epoch,
                                        const quorum::VoteResult& result) const {
  if (!result.states_differ) return {};
  const std::int64_t step = replica_.state().step + 1;
  job::StateReport difference{
      epoch.incarnation, step, std::max(verified_step_, step - 1 - ShardedState::digest_parts), {}};
  // Nobody can be named without a majority, nor where somebody may have copied the damage.
  if (result.mismatched.size() < epoch.members.size() && copied_step_ <= difference.clean_step) {
    for (const int rank : result.mismatched)
      difference.replicas.push_back(epoch.members[static_cast<std::size_t>(rank)].id.replica);
  }
  if (options_.events.states_differ) options_.events.states_differ(difference);
  return fail(ErrorKind::aborted, "the states before step {} differ", step);
}

Result<void> Voter::compare_last_states(comm::Communicator& column, const Epoch& epoch) {
  if (!membership_.votes()) return {};
  TESON_TRY(const auto digest, replica_.digest(/*whole=*/true));
  TESON_TRY(const auto shards, replica_.group().all_gather(digest));
  if (!replica_.group().leads()) return replica_.group().agree({});
  quorum::Vote own;
  own.state_digest = hash64(std::as_bytes(std::span(shards)));
  const auto votes = gather_values(column, own);
  return replica_.group().agree(votes ? expect_equal_states(epoch, quorum::decide(*votes))
                                      : Failure(votes.error()));
}

}  // namespace teson::train
