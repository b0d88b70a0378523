#include "teson/train/step/auditor.h"

#include <algorithm>
#include <span>
#include <utility>

#include "teson/base/clock.h"
#include "teson/base/hash.h"
#include "teson/profile/scope.h"
#include "teson/quorum/deal.h"
#include "teson/train/step/audit_schedule.h"
#include "teson/train/step/nondeterminism.h"

namespace teson::train {

template <typename T>
Result<std::vector<T>> Auditor::from_members(comm::Communicator& column, const T& own) const {
  membership_.set_phase(quorum::Phase::waiting_for_peers);
  return replica_.group().from_leaders(column, own);
}

bool Auditor::is_on(const Epoch& epoch) const {
  return replica_.config().cluster.audit_cost > 0 && membership_.votes() &&
         (epoch.replicas_expected > 1 || epoch.members.size() > 1 || has_audited_);
}

Result<void> Auditor::begin_epoch(comm::Communicator& column, const Epoch& epoch, bool is_last) {
  if (mismatch_) return report_mismatch();
  TrainingState& state = replica_.state();
  if (!is_on(epoch)) {
    state.audited_step.reset();
    return {};
  }
  struct Known {
    std::int64_t audited_step = -1;
    std::int32_t has_audited = 0;
    std::int32_t job_ends = 0;
  };
  TESON_TRY(const auto members,
            from_members(column, Known{.audited_step = state.audited_step.value_or(-1),
                                       .has_audited = has_audited_ ? 1 : 0,
                                       .job_ends = is_last ? 1 : 0}));
  const auto audited = std::ranges::max(members, {}, &Known::audited_step).audited_step;
  // What was trained without audits is trusted.
  state.audited_step = audited < 0 ? epoch.base_step : std::min(audited, epoch.base_step);
  has_audited_ = std::ranges::any_of(members, &Known::has_audited);
  job_ends_ = std::ranges::any_of(members, &Known::job_ends);
  return {};
}

Result<void> Auditor::audit_if_due(comm::Communicator& column, const Epoch& epoch, bool is_last) {
  const TrainingState& state = replica_.state();
  // The gradient buffers of an interrupted step are in use.
  if (!is_on(epoch) || epoch.members.size() < 2 || quorum::is_interrupted(epoch, state.step + 1))
    return {};
  const bool is_urgent = is_last || job_ends_ || voter_.is_audit_requested();
  const std::int64_t interval =
      is_urgent ? 1 : audit_interval(replica_.config().cluster.audit_cost, epoch);
  if (has_audited_ && state.step - state.audited_step.value_or(0) < interval) return {};
  const profile::Scope scope(
      profile::Label{.name = "audit", .style = profile::Label::Style::opaque});
  return audit(column, epoch);
}

bool Auditor::has_unaudited_steps(const Epoch& epoch) const {
  const TrainingState& state = replica_.state();
  return is_on(epoch) && epoch.members.size() > 1 && state.audited_step != state.step;
}

Result<void> Auditor::audit(comm::Communicator& column, const Epoch& epoch) {
  TrainingState& state = replica_.state();
  const Instant began = now();
  TESON_TRY(const auto found, digests(column, epoch));
  job::AuditReport report{.incarnation = epoch.incarnation,
                          .step = state.step,
                          .clean_step = state.audited_step.value_or(0),
                          .duration = now() - began};
  auto known = found;
  std::erase(known, unknown_digest);
  if (std::ranges::adjacent_find(known, std::not_equal_to()) == known.end()) {
    has_audited_ = true;
    state.audited_step = state.step;
    // Without two results to compare, the controller must not take the steps for audited.
    if (known.size() > 1 && column.rank() == 0 && options_.events.audited)
      options_.events.audited(report);
    return {};
  }
  for (std::size_t rank = 0; rank < found.size(); ++rank) {
    const quorum::Member& member = epoch.members[rank];
    report.mismatch.push_back({.replica = member.id.replica,
                               .instance = member.id.instance,
                               .host = member.host,
                               .digest = found[rank],
                               .repeated = found[rank]});
  }
  mismatch_ = std::move(report);
  // The mismatch is reported even if the faulty replica does not survive its examination.
  const auto examined = examine_mismatch(column, epoch);
  std::erase_if(mismatch_->mismatch,
                [](const auto& each) { return each.digest == unknown_digest; });
  const auto reported = report_mismatch();
  return examined ? reported : examined;
}

Result<void> Auditor::examine_mismatch(comm::Communicator& column, const Epoch& epoch) {
  // A bit flip in the weights also changes the gradient. Its report goes first, and so counts.
  TESON_TRY_VOID(voter_.compare_last_states(column, epoch));
  TESON_TRY(const auto repeated, digests(column, epoch));
  for (std::size_t rank = 0; mismatch_ && rank < repeated.size(); ++rank) {
    if (repeated[rank] != unknown_digest) mismatch_->mismatch[rank].repeated = repeated[rank];
  }
  return {};
}

Result<void> Auditor::report_mismatch() const {
  if (mismatch_ && options_.events.audited) options_.events.audited(*mismatch_);
  return fail(ErrorKind::aborted, "the replicas computed different gradients in an audit");
}

Result<std::vector<std::uint64_t>> Auditor::digests(comm::Communicator& column,
                                                    const Epoch& epoch) {
  membership_.set_phase(quorum::Phase::compute);
  const std::int64_t step = replica_.state().step;
  const int wave = audited_wave(replica_.config().train.seed, std::max<std::int64_t>(step, 1),
                                epoch.lanes_total);
  const auto own = replica_.recompute(wave, gradients_.begin_lane(), options_.miscomputes(step),
                                      [this] { membership_.add_progress(); });
  gradients_.drop_lane();
  TESON_TRY_VOID(own);
  if (*own == unknown_digest) return from_members(column, unknown_digest);
  const std::uint64_t comparable = nondeterministic_operator().empty() ? *own : unknown_digest;
  TESON_TRY(const auto shards, replica_.group().all_gather(comparable));
  if (std::ranges::count(shards, unknown_digest) > 0) return from_members(column, unknown_digest);
  return from_members(column, hash64(std::as_bytes(std::span(shards))));
}

}  // namespace teson::train
