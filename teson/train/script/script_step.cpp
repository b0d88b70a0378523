#include "teson/train/script/script_step.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/contains.h"
#include "teson/base/hash.h"
#include "teson/quorum/deal.h"
#include "teson/train/script/device_overlap.h"
#include "teson/train/state/routing.h"

namespace teson::train {

ScriptStep::ScriptStep(ScriptReplica& replica, Membership& membership,
                       const TrainerOptions& options, Holders& holders)
    : replica_(replica),
      membership_(membership),
      options_(options),
      holders_(holders),
      gradients_(replica.arrays(), 0, 1, replica.lane_memory()),
      voter_(replica, membership, options),
      auditor_(replica, membership, options, gradients_, voter_) {}

Result<void> ScriptStep::begin_epoch() {
  gradients_.drop_lane();
  if (holders_.order().discard) {
    gradients_.clear();
    own_values_.clear();
  }
  is_dealt_ = false;
  const auto& transport = holders_.column().transport;
  if (transport && !transport->is_asynchronous() && !std::exchange(has_told_of_staging_, true) &&
      holders_.leads() && replica_.group().leads())
    membership_.announce(
        "all-reduces through host memory, which is much slower than NCCL (docs/guides/gpu.md)");
  TESON_TRY_VOID(auditor_.begin_epoch(holders_.ranks(), holders_.epoch(), /*is_last=*/false));
  const TrainingState& state = replica_.state();
  for (int rank = 0; rank < holders_.ranks().size(); ++rank) {
    if (holders_.joined_at(rank) != state.step) continue;
    voter_.state_copied(state.step);
    // If its witness was an empty step, the newcomer has yet to reproduce a gradient.
    if (state.empty_steps > 0) auditor_.audit_next_step();
  }
  return {};
}

void ScriptStep::prepare_buffers() {
  gradients_.reshape(replica_.buffer().elements(), replica_.waves());
}

Result<StepMetrics> ScriptStep::adopt_sum(const float* leaders, const Values& values) {
  if (!replica_.arrays().on_device()) return replica_.take_gradient(leaders, values);
  const Array sum = replica_.lane_memory()->take();
  replica_.arrays().write({leaders, replica_.round().elements}, sum.get());
  return replica_.take_gradient(sum.get(), values);
}

void ScriptStep::begin(bool is_witness) {
  began_ = now();
  is_empty_ = replica_.round().kind == Round::Kind::empty_step;
  if (is_empty_) return;
  needs_sample_ = is_witness && replica_.config().cluster.audit_cost > 0;
  sample_.reset();
  const std::size_t elements = replica_.round().elements;
  prepare_buffers();
  own_values_.clear();
  if (std::exchange(elements_, elements) == elements) return;
  reducer_.emplace(replica_, membership_,
                   GradientReducer::Options{.elements = replica_.buffer().elements(),
                                            .late = elements,
                                            .model_elements = static_cast<std::int64_t>(elements),
                                            .keeps_tiles = false,
                                            .overlaps_in_place = replica_.arrays().on_device(),
                                            .pass_phase = quorum::Phase::item});
}

// The lighthouse knows neither how many waves a step has, nor that learners take none.
void ScriptStep::deal_waves() {
  quorum::EpochRecord& epoch = holders_.epoch();
  if (std::exchange(is_dealt_, true) && epoch.lanes_total == replica_.waves()) return;
  epoch.lanes_total = replica_.waves();
  const auto weights = quorum::choose_weights(epoch.lanes_total, holders_.ranks().size());
  for (std::size_t rank = 0; rank < weights.size(); ++rank)
    epoch.members[rank].lanes = weights[rank];
  voter_.begin_epoch();
}

Result<quorum::Outcome> ScriptStep::commit() {
  quorum::EpochRecord& epoch = holders_.epoch();
  const std::int64_t step = replica_.state().step + 1;
  if (is_empty_) {
    values_ = {""};
    ledger_ = {step, static_cast<std::uint64_t>(epoch.epoch), {}};
    return vote(/*sum_digest=*/0, /*compute_time=*/{});
  }
  deal_waves();
  if (std::exchange(are_lanes_overwritten_, false)) gradients_.clear();
  TESON_TRY_VOID(auditor_.audit_if_due(holders_.ranks(), epoch, /*is_last=*/false));
  const auto waves = quorum::lanes_by_member(epoch, step);
  const Instant began = now();
  TESON_TRY_VOID(compute_waves(waves[static_cast<std::size_t>(holders_.ranks().rank())]));
  const Duration compute_time = now() - began - reducer_->take_waiting_time();

  replica_.set_in_script(false);
  options_.inject(step, job::FaultPhase::reduce);
  const Result<void> reduced = reduce();
  const auto on_progress = [this] { membership_.add_progress(); };
  TESON_TRY(auto all, gather_items(replica_.group(), holders_.ranks(), replica_.cipher(),
                                   own_values_, on_progress, reduced));
  TESON_TRY(values_, in_order(std::move(all), replica_.round().items.size()));
  ledger_ = ledger_of(waves);
  return vote(reducer_->digest(), compute_time);
}

Result<quorum::Outcome> ScriptStep::vote(std::uint64_t sum_digest, Duration compute_time) {
  quorum::EpochRecord& epoch = holders_.epoch();
  const auto& wants_to_leave = options_.events.wants_to_leave;
  return voter_.vote(holders_.ranks(), epoch,
                     {.sum_digest = sum_digest,
                      .ledger = ledger_,
                      .planned = {},  // the items were compared before
                      .stop = options_.requests->stop,
                      .checkpoint = options_.requests->checkpoint,
                      .audit = wants_to_leave && wants_to_leave(epoch),
                      .compute_time = compute_time,
                      .apply_time = {}});
}

Result<void> ScriptStep::reduce() {
  if (!replica_.arrays().on_device() || are_lanes_overwritten_)  // by an overlap, which this ends
    return reducer_->reduce(holders_.column(), holders_.epoch(), gradients_);
  const bool is_summed = holders_.ranks().size() == 1 && gradients_.nodes().size() == 1;
  if (!is_summed) TESON_TRY_VOID(give_up_lanes());
  return reducer_->reduce_in_place(holders_.column(), holders_.epoch(), gradients_);
}

// A replica that has died before this costs the others no lane. Shards compute theirs together.
Result<void> ScriptStep::give_up_lanes() {
  const Result<void> met = holders_.ranks().barrier().wait();
  TESON_TRY_VOID(replica_.group().agree(met ? membership_.check() : met));
  are_lanes_overwritten_ = true;
  return {};
}

Result<GradientListener*> ScriptStep::overlap_on_device(int wave) {
  reducer_->set_waiting(true);
  const auto met = give_up_lanes();
  reducer_->set_waiting(false);
  TESON_TRY_VOID(met);
  return reducer_->overlap(holders_.column(), holders_.epoch(), gradients_, wave);
}

Result<void> ScriptStep::compute_waves(const std::vector<int>& waves) {
  const std::int64_t step = replica_.state().step + 1;
  if (waves.empty()) options_.inject(step, job::FaultPhase::compute);  // users cannot know the deal
  for (const int wave : waves) {
    if (gradients_.holds(wave)) continue;
    TESON_TRY_VOID(replica_.group().agree(membership_.hold_lane(holders_.epoch().epoch, wave)));
    const bool poison = options_.inject(step, job::FaultPhase::compute);
    const bool distort = options_.miscomputes(step);
    Item item{.gradient = gradients_.begin_lane()};
    const auto is_done = [&](int other) { return other == wave || gradients_.holds(other); };
    // An overlapped all-reduce would add other lanes to the sample.
    const bool overlaps = !poison && !distort && !needs_sample_ &&
                          std::ranges::all_of(waves, is_done) &&
                          reducer_->can_overlap(holders_.column(), holders_.epoch());
    std::optional<DeviceOverlap> on_device;
    if (overlaps && !replica_.arrays().on_device()) {
      TESON_TRY(item.listener,
                reducer_->overlap(holders_.column(), holders_.epoch(), gradients_, wave));
    } else if (overlaps && !contains(gradients_.offloaded(), true)) {
      item.listener = &on_device.emplace(*holders_.column().transport,
                                         [=, this] { return overlap_on_device(wave); });
    }
    TESON_TRY(ItemValues values, replica_.compute_wave(wave, item));
    item.gradient = gradients_.open_lane();
    replica_.buffer().clear_totals(item.gradient);
    const auto overlapped = on_device ? on_device->end() : Result<void>();
    if (distort) replica_.buffer().distort(item.gradient);
    if (std::exchange(needs_sample_, false))
      sample_ = {wave, digest_of(replica_.arrays(), {item.gradient, elements_})};
    if (poison) replica_.buffer().poison(item.gradient);
    gradients_.finish_lane(wave);
    for (auto& [index, value] : values)
      own_values_[index] = std::move(value);
    TESON_TRY_VOID(overlapped);
  }
  if (std::exchange(needs_sample_, false)) {  // There are more replicas than waves.
    TESON_TRY(sample_, compute_sample(0));
  }
  return {};
}

job::LedgerLine ScriptStep::ledger_of(const std::vector<std::vector<int>>& waves) const {
  const quorum::EpochRecord& epoch = holders_.epoch();
  std::vector<int> replica_of(static_cast<std::size_t>(epoch.lanes_total));
  for (std::size_t rank = 0; rank < waves.size(); ++rank) {
    for (const int wave : waves[rank])
      replica_of[static_cast<std::size_t>(wave)] = epoch.members[rank].id.replica;
  }
  job::LedgerLine line{replica_.state().step + 1, static_cast<std::uint64_t>(epoch.epoch), {}};
  for (int lane = 0; lane < replica_.lanes(); ++lane) {
    const std::size_t first = replica_.first_item(lane);
    const auto items =
        std::span(replica_.round().items).subspan(first, replica_.first_item(lane + 1) - first);
    line.lanes.push_back({lane,
                          replica_of[static_cast<std::size_t>(lane / replica_.lanes_per_wave())],
                          std::ssize(items), hash64(std::as_bytes(items))});
  }
  return line;
}

Result<Values> ScriptStep::apply(const quorum::Outcome& outcome) {
  TrainingState& state = replica_.state();
  TESON_CHECK(outcome.step == state.step + 1, outcome.step, state.step);
  const Instant committed = now();
  const Duration waiting = committed_ ? waiting_ : Duration();
  const double seconds = to_seconds(committed - committed_.value_or(began_) - waiting);
  waiting_ = {};
  committed_ = committed;
  options_.inject(outcome.step, job::FaultPhase::apply);
  StepMetrics metrics{.loss = NAN, .learning_rate = NAN, .is_empty = true};
  if (!is_empty_) {
    TESON_TRY(metrics, replica_.take_gradient(reducer_->sum(), values_));
  }
  gradients_.clear();
  state.updates = ++state.step;
  if (metrics.is_empty) ++state.empty_steps;
  state.chain = quorum::chain_next(state.chain, outcome);
  state.tokens += metrics.tokens;
  const quorum::EpochRecord& epoch = holders_.epoch();
  job::StepRecord record{
      .step = state.step,
      .loss = metrics.loss,
      .tokens = state.tokens,
      .tokens_per_s = seconds > 0 ? static_cast<double>(metrics.tokens) / seconds : 0,
      .learning_rate = metrics.learning_rate,
      .gradient_norm = metrics.gradient_norm,
      .seconds = seconds,
      .replicas = static_cast<int>(epoch.members.size()),
      .epoch = static_cast<std::uint64_t>(epoch.epoch),
      .gradient_digest = metrics.gradient_digest,
      .is_empty = metrics.is_empty,
      .waiting_seconds = to_seconds(waiting)};
  const std::span experts(metrics.experts, metrics.layers);
  record_routing(std::span(metrics.routing, routing_elements(experts)), experts, record);
  if (!record.is_empty) has_diverged_ = record.has_diverged();
  if (options_.events.committed) {
    options_.events.committed({options_.replica, committed, epoch.incarnation, record, ledger_,
                               voter_.memory_peaks(), replica_.round().steps_planned});
  }
  return std::move(values_);
}

Result<void> ScriptStep::audit_if_due(bool is_last) {
  if (is_empty_) return {};
  if (replica_.arrays().on_device() && !is_last && !voter_.is_audit_requested()) return {};
  return auditor_.audit_if_due(holders_.ranks(), holders_.epoch(), is_last);
}

Result<GradientSample> ScriptStep::compute_sample(int wave) {
  prepare_buffers();
  const auto digest = replica_.recompute(wave, gradients_.begin_lane(),
                                         options_.miscomputes(replica_.state().step + 1), {});
  gradients_.drop_lane();
  TESON_TRY_VOID(digest);
  return GradientSample{wave, *digest};
}

Result<void> ScriptStep::compare_last_states() {
  return voter_.compare_last_states(holders_.ranks(), holders_.epoch());
}

}  // namespace teson::train
