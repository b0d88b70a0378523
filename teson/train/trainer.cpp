#include "teson/train/trainer.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>

#include "teson/base/check.h"
#include "teson/base/contains.h"
#include "teson/base/hash.h"
#include "teson/base/log.h"
#include "teson/quorum/deal.h"
#include "teson/train/optim/gradient_norm.h"
#include "teson/train/recovery/open_column.h"
#include "teson/train/state/routing.h"
#include "teson/train/step/memory_peak.h"

namespace teson::train {
namespace {

using quorum::Phase;

GradientReducer::Options reducer_options(const Replica& replica) {
  // The Totals follow the shard. Before them may lie running averages, whose change an eager pass
  // adds at its very end.
  const ShardedState& shard = replica.shard();
  std::size_t late = shard.elements();
  for (auto block = shard.blocks().rbegin(); block != shard.blocks().rend() && block->averaged;
       ++block)
    late = static_cast<std::size_t>(block->begin);
  return {shard.buffer().elements(), late, replica.engine().layout().elements};
}

}  // namespace

Trainer::Trainer(Replica& replica, Membership& membership, TrainerOptions options)
    : replica_(replica),
      membership_(membership),
      options_(std::move(options)),
      pool_(replica.arrays(), replica.shard().buffer().elements(),
            [&membership] { membership.add_progress(); }),
      gradients_(replica.arrays(), replica.shard().buffer().elements(), replica.waves(),
                 replica.arrays().on_device() ? &pool_ : nullptr),
      ledger_(replica),
      reducer_(replica, membership, reducer_options(replica)),
      voter_(replica, membership, options_),
      auditor_(replica, membership, options_, gradients_, voter_),
      checkpointer_(replica, membership, options_),
      joiner_(replica, membership, options_.to_donors) {
  if (!options_.inject) options_.inject = [](std::int64_t, job::FaultPhase) { return false; };
  TESON_CHECK(options_.connect);
  if (!group().leads()) options_.events = {};  // the leader tells for all
}

Result<std::optional<CommittedStep>> Trainer::commit() {
  TESON_CHECK(!is_updating_, outcome_.step);
  if (stage_ == Stage::created) {
    TESON_TRY_VOID(joiner_.follow(options_.events.following));
    stage_ = Stage::between_epochs;
  }
  while (true) {
    if (stage_ == Stage::between_epochs) {
      membership_.set_phase(Phase::idle);
      TESON_TRY(order_, membership_.wait_start());
      stage_ = Stage::before_entry;
      if (order_.apply_prepared) {
        log_info("trainer", "step {} was committed by the record", order_.outcome.step);
        return begin_update(order_.outcome);
      }
    }
    auto step = commit_in_epoch();
    if (step && (step->has_value() || !membership_.votes())) return step;
    // After the job's end peers may still be at work: the connections stay until the next epoch.
    if (!step) TESON_TRY_VOID(leave_epoch(step.error()));
    stage_ = Stage::between_epochs;
  }
}

Result<void> Trainer::applied(const Result<StepOutcome>& update) {
  TESON_CHECK(is_updating_, outcome_.step);
  auto done = end_update(update);
  // What follows a step that the record has committed is left to enter_epoch.
  if (done && stage_ == Stage::in_epoch) done = end_step();
  if (done) return {};
  stage_ = Stage::between_epochs;
  return leave_epoch(done.error());
}

Result<void> Trainer::wait_for_replicas() {
  membership_.set_phase(Phase::waiting_for_peers);
  TESON_TRY_VOID(group().from_leaders(*column_.communicator, 0));
  membership_.set_phase(Phase::applying);
  return {};
}

void Trainer::save_committed() {
  // One rank of several has but its shard.
  if (!failed_as_speaker_ || is_updating_ || group().size() > 1 || replica_.state().step == 0)
    return;
  options_.events.saving = nullptr;  // nobody waits for it
  (void)write_final_checkpoint();
}

// Returns nothing at the job's end.
Result<std::optional<CommittedStep>> Trainer::commit_in_epoch() {
  if (stage_ == Stage::before_entry) TESON_TRY_VOID(enter_epoch());
  if (is_at_end()) {
    TESON_TRY_VOID(finish());
    return std::nullopt;
  }
  options_.begin_attempt(replica_.state().step + 1, static_cast<int>(epoch().members.size()));
  TESON_TRY(const auto outcome, run_step());
  return begin_update(outcome);
}

// Also does what the epoch before may have left undone after its last step.
Result<void> Trainer::enter_epoch() {
  gradients_.drop_lane();
  if (order_.discard) gradients_.clear();
  TESON_TRY_VOID(forget_lost_lanes());
  TESON_TRY_VOID(connect_and_level());
  stage_ = Stage::in_epoch;
  if (options_.events.entered) options_.events.entered(epoch().epoch, order_.learner);
  voter_.begin_epoch();
  TESON_TRY_VOID(audit_if_due());
  // Whether the checkpoint of the base step is still to be written must be decided alike on all
  // ranks of a group: by the record.
  const bool base_is_over = quorum::is_interrupted(epoch(), epoch().base_step + 1);
  if (!base_is_over && replica_.state().step > 0) checkpoint_if_due(false);
  return {};
}

// Connects to the peers, and brings learners level.
Result<void> Trainer::connect_and_level() {
  if (order_.learner) checkpointer_.recall_state();
  Donor* const donor = options_.donor;
  if (donor != nullptr) order_.learner ? donor->withdraw() : donor->offer();
  TESON_TRY_VOID(open_column(column_, order_, options_.connect, replica_, membership_));
  TESON_TRY_VOID(group().agree(membership_.check()));
  // No collective follows `level`, so members compute while a learner fetches its last gradient.
  TESON_TRY_VOID(auditor_.begin_epoch(*column_.communicator, epoch(), is_at_end()));
  if (!has_learners(epoch())) return {};
  voter_.state_copied(epoch().base_step);
  TESON_TRY_VOID(joiner_.level(column_, order_));
  if (!order_.learner) return {};
  TESON_TRY_VOID(replica_.store().weights_changed());
  gradients_.clear();
  TESON_TRY_VOID(
      membership_.set_level(epoch().epoch, replica_.state().step, replica_.state().chain));
  if (donor != nullptr) donor->offer();
  return {};
}

// Returns the error unless a later epoch can overcome it.
Result<void> Trainer::leave_epoch(const Error& error) {
  donor_hold_.reset();
  options_.end_attempt(false);
  if (!is_interruption(error.kind) || is_updating_ || replica_.mesh().is_broken()) {
    failed_as_speaker_ = column_.communicator && speaks_for_job();
    column_.close();
    return Failure(error);
  }
  close_column(column_, replica_, membership_);
  log_info("trainer", "left epoch {}: {}", quorum::epoch_text(epoch().epoch), error.message);
  return {};
}

// One step as a transaction: compute, reduce, vote, commit.
Result<quorum::Outcome> Trainer::run_step() {
  quorum::EpochRecord& epoch = order_.record;
  const std::int64_t step = replica_.state().step + 1;
  step_began_ = now();
  TESON_TRY_VOID(group().agree(membership_.begin_step(epoch.epoch, step)));
  // What is dealt, held and reduced between groups are waves: a lane for each rank of a group.
  const auto waves = quorum::lanes_by_member(epoch, step);
  std::size_t waves_in_sum = 0;
  for (const auto& list : waves)
    waves_in_sum += list.size();
  const auto& batch = replica_.config().batch;
  step_tokens_ = static_cast<std::int64_t>(waves_in_sum) * replica_.mesh().shards() *
                 batch.microbatches * batch.sequences * batch.sequence_length;

  const int rank = column_.communicator->rank();
  const bool computes = !reducer_.is_final(epoch);
  if (computes) {
    const Instant began = now();
    TESON_TRY_VOID(compute_waves(waves[static_cast<std::size_t>(rank)]));
    compute_time_ = now() - began - reducer_.take_waiting_time();
    apply_time_ = began - committed_;
  }
  if (computes || ledger_.line().step != step) ledger_.close(epoch, rank, gradients_);
  TESON_TRY_VOID(checkpointer_.reclaim_state());

  membership_.set_phase(Phase::waiting_for_peers);
  // A learner of this epoch may still need its donors.
  const bool has_learner = step == epoch.base_step + 1 && has_learners(epoch);
  donor_hold_.emplace(has_learner ? nullptr : options_.donor);
  options_.inject(step, job::FaultPhase::reduce);
  TESON_TRY_VOID(profile::in_phase("gradient reduction", [&] {
    return group().agree(reduces_in_place() ? reducer_.reduce_in_place(column_, epoch, gradients_)
                                            : reducer_.reduce(column_, epoch, gradients_));
  }));

  // Without votes the wish travels in the sum, which is the same on all ranks.
  const bool stop = membership_.votes()
                        ? options_.requests->stop.load()
                        : replica_.shard().buffer().read_totals(reducer_.sum()).stops > 0;
  const auto take_norm = [this]() -> Result<void> {
    TESON_TRY(square_sums_, replica_.optimizer().square_sums(reducer_.sum()));
    return {};
  };
  const Ballot ballot{.sum_digest = reducer_.digest(),
                      .ledger = ledger_.line(),
                      .planned = std::span(ledger_.planned()).first(computes ? waves.size() : 0),
                      .stop = stop,
                      .checkpoint = options_.requests->checkpoint,
                      .audit = wants_to_leave(),
                      .compute_time = compute_time_,
                      .apply_time = apply_time_,
                      .meanwhile = take_norm};
  const profile::Scope scope(profile::Label{.name = "vote"});
  return voter_.vote(*column_.communicator, epoch, ballot);
}

Result<void> Trainer::compute_waves(const std::vector<std::int32_t>& waves) {
  const profile::Scope scope(profile::Label{.name = "gradient accumulation"});
  membership_.set_phase(Phase::compute);
  for (const std::int32_t wave : waves) {
    if (gradients_.holds(wave)) continue;
    TESON_TRY_VOID(group().agree(membership_.hold_lane(epoch().epoch, wave)));
    const bool poison = options_.inject(replica_.state().step + 1, job::FaultPhase::compute);
    float* buffer = gradients_.begin_lane();
    const bool distort = options_.miscomputes(replica_.state().step + 1);
    const bool overlaps = !poison && !distort && !reduces_in_place() &&
                          std::ranges::all_of(waves, [&](std::int32_t other) {
                            return other == wave || gradients_.holds(other);
                          });
    TESON_TRY(auto* const listener,
              overlaps ? reducer_.overlap(column_, epoch(), gradients_, wave) : nullptr);
    // Fenced or not, the wave is this group's to finish: it stays in the deal of the next epoch.
    auto computed =
        replica_.lanes().compute(wave, buffer, [this] { membership_.add_progress(); }, listener);
    if (!computed) {
      gradients_.drop_lane();
      return Failure(computed.error());
    }
    if (!membership_.votes() && options_.requests->stop) computed->totals.stops = 1;
    replica_.shard().buffer().write_totals(computed->totals, buffer);
    if (poison) replica_.shard().buffer().poison(buffer);
    if (distort) replica_.shard().buffer().distort(buffer);
    gradients_.finish_lane(wave);
    if (replica_.arrays().on_device() && !pool_.is_placed()) place_sums();
    ledger_.add_wave(wave, computed->lanes);
    membership_.add_progress();
  }
  return group().agree(membership_.check());
}

void Trainer::place_sums() {
  pool_.place(replica_.store().place_sums(replica_.config()));
  if (pool_.placement().pinned == 0 || !speaks_for_job()) return;
  membership_.announce(
      "offloads gradient sums to host memory in every step, since its GPU is full. That is slower "
      "(docs/guides/memory.md)");
}

bool Trainer::reduces_in_place() const {
  return replica_.arrays().on_device() &&
         (pool_.placement().reduces_in_place || contains(gradients_.offloaded(), true));
}

// The ranks of a group compute their waves together, so all repeat what one of them has lost.
Result<void> Trainer::forget_lost_lanes() {
  if (!replica_.arrays().on_device()) return {};
  TESON_TRY(const auto lost, group().all_gather(reducer_.take_lanes_lost() ? 1 : 0));
  if (contains(lost, 1)) gradients_.clear();
  return {};
}

CommittedStep Trainer::begin_update(const quorum::Outcome& outcome) {
  update_scope_ = profile::Scope(profile::Label{.name = "optimizer"});
  committed_ = now();
  outcome_ = outcome;
  membership_.set_phase(Phase::applying);
  options_.inject(outcome.step, job::FaultPhase::apply);
  is_updating_ = true;
  if (options_.donor != nullptr) options_.donor->before_update();
  return {.sum = reducer_.sum(),
          .sum_of_squares = combine_square_sums(square_sums_),
          .tokens = step_tokens_};
}

Result<void> Trainer::end_update(const Result<StepOutcome>& update) {
  const profile::Scope scope = std::move(update_scope_);
  if (!update) return Failure(update.error());
  auto& state = replica_.state();
  TESON_CHECK(state.step == outcome_.step, state.step, outcome_.step);
  if (!update->skipped) TESON_TRY_VOID(replica_.store().weights_changed());
  state.chain = quorum::chain_next(state.chain, outcome_);
  is_updating_ = false;

  if (outcome_.stop) ended_ = job::EndKind::stopped;
  const int limit = replica_.config().train.nan_limit;
  if (update->skipped && state.skipped_in_a_row >= limit) {
    ended_ = job::EndKind::failed;
    end_reason_ = fmt::format(
        "the loss or the gradient was not finite in {} steps in a row, from step {} on; they were "
        "skipped. Go back (--rewind STEP, or --start-anew) with a lower "
        "optimizer.learning_rate or with data.skip_batches",
        state.skipped_in_a_row, state.step - state.skipped_in_a_row + 1);
  }
  if (options_.donor != nullptr) {
    options_.donor->after_update(reducer_.sum(), update->update, is_at_end(),
                                 [this] { membership_.add_progress(); });
  }
  gradients_.clear();
  reducer_.take_lanes_lost();
  if (options_.events.committed) options_.events.committed(report_of(*update));
  return {};
}

job::StepReport Trainer::report_of(const StepOutcome& update) const {
  const auto& state = replica_.state();
  const double seconds = to_seconds(now() - step_began_);
  job::StepReport report{.replica = options_.replica,
                         .committed = committed_,
                         .incarnation = epoch().incarnation,
                         .step = {},
                         .ledger = ledger_.line(),
                         .memory_peaks = voter_.memory_peaks()};
  auto& record = report.step;
  record.step = state.step;
  record.batch = replica_.samples().batch_of(state.step - 1) + 1;
  record.loss = update.loss;
  record.tokens = state.tokens;
  record.tokens_per_s = seconds > 0 ? static_cast<double>(update.tokens) / seconds : 0;
  record.learning_rate = update.learning_rate;
  record.gradient_norm = update.gradient_norm;
  record.gradient_digest = hash64(std::as_bytes(std::span(square_sums_)));
  record_routing<float>(update.routing, replica_.shard().experts(), record);
  record.seconds = seconds;
  record.replicas = static_cast<int>(epoch().members.size());
  record.epoch = static_cast<std::uint64_t>(epoch().epoch);
  record.skipped = update.skipped;
  return report;
}

Result<void> Trainer::end_step() {
  TESON_TRY_VOID(audit_if_due());
  checkpoint_if_due(outcome_.checkpoint);
  donor_hold_.reset();
  options_.end_attempt(true);
  if (!is_at_end() && wants_to_leave() && !auditor_.has_unaudited_steps(epoch()))
    options_.events.may_leave(replica_.state().step);
  if (options_.donor != nullptr) options_.donor->wait_for_entry();
  return {};
}

Result<void> Trainer::audit_if_due() {
  const Instant began = now();
  TESON_TRY_VOID(auditor_.audit_if_due(*column_.communicator, epoch(), is_at_end()));
  membership_.set_phase(Phase::applying);
  committed_ += now() - began;  // stragglers are judged by their steps alone
  return {};
}

void Trainer::checkpoint_if_due(bool is_wanted) {
  if (is_at_end()) return;
  const std::int64_t every = replica_.config().checkpoint.every;
  const bool is_due = every > 0 && replica_.state().step % every == 0;
  if ((is_due || is_wanted) && speaks_for_job())
    profile::in_phase("checkpoint", [&] { checkpointer_.start(epoch()); });
  if (is_wanted) options_.requests->checkpoint = false;
}

// Nobody trains any more, so the evaluator can have the memory of the gradients.
Result<void> Trainer::write_final_checkpoint() {
  gradients_.free();
  pool_.free();
  reducer_.free();
  return checkpointer_.write_final(epoch());
}

// The end of the job, entered again by each later epoch until the controller ends this process:
// whoever speaks for the job then does what the one before it may have left undone.
Result<void> Trainer::finish() {
  if (!ended_) ended_ = job::EndKind::completed;
  job::RunEnd end{.kind = *ended_,
                  .reason = end_reason_,
                  .step = replica_.state().step,
                  .replica = options_.replica};
  if (*ended_ != job::EndKind::failed)
    TESON_TRY_VOID(voter_.compare_last_states(*column_.communicator, epoch()));
  if (speaks_for_job()) {
    if (*ended_ == job::EndKind::failed) {
      // A checkpoint from before the trouble may still be on its way.
      TESON_TRY_VOID(checkpointer_.wait());
    } else {
      if (const auto written = write_final_checkpoint(); !written) {
        // Another rank of the group has died: it is started again as a whole, and does this again.
        if (written.error().kind == ErrorKind::disconnected) return written;
        end.kind = job::EndKind::failed;
        end.reason = fmt::format("the checkpoint of the last step, {}, was not written: {}",
                                 end.step, written.error().message);
      }
    }
    TESON_TRY(end.memory_peaks,
              group().all_gather(memory_peak(replica_.store().own_common_bytes())));
    // Where each has but a part of the weights, all take part.
    if (options_.events.finished || replica_.store().replicated() == nullptr ||
        replica_.mesh().is_model_parallel()) {
      TESON_TRY(end.weights_sha256,
                replica_.shard().weights_sha256([this] { membership_.add_progress(); }));
    }
    if (const auto* corpus = replica_.samples().corpus())
      end.unigram_entropy = corpus->manifest().train_entropy;
    if (options_.events.finished) options_.events.finished(end);
  }
  membership_.set_phase(Phase::idle);
  return {};
}

}  // namespace teson::train
