#include "teson/worker/reports.h"

namespace teson::worker {
namespace {

template <auto Method>
auto casting_to(const actor::Actor<job::RunObserver>& observer) {
  return [observer](const auto& report) { (void)observer.cast<Method>(report); };
}

std::string trouble_of(const checkpoint::Outcome& outcome) {
  if (!outcome.tidied) return "old checkpoints were not removed: " + outcome.tidied.error().message;
  if (outcome.removed_early.empty()) return "";
  return "the disk has no room for one more checkpoint: the oldest are "
         "removed before the next is written";
}

}  // namespace

train::TrainerEvents report_to(const actor::Actor<job::RunObserver>& observer,
                               const job::WorkerOrder& order, const Origin& origin) {
  train::TrainerEvents events;
  events.committed = casting_to<&job::RunObserver::step_committed>(observer);
  events.entered = [=, replica = order.replica, instance = order.instance](std::int64_t epoch,
                                                                           bool was_learner) {
    job::EnteredReport report{
        replica, instance, epoch, "", 0, origin.parameters, origin.execution_class};
    if (!was_learner) {
      report.checkpoint = origin.checkpoint;
      report.checkpoint_step = origin.step;
    }
    (void)observer.cast<&job::RunObserver::entered>(report);
  };
  events.checkpoint_skipped = [=](std::int64_t step, const Error& error) {
    (void)observer.cast<&job::RunObserver::checkpoint_ended>(
        job::CheckpointReport{.step = step,
                              .text = error.message,
                              .trouble = {},
                              .is_deferred = error.kind == ErrorKind::overloaded});
  };
  events.saving = casting_to<&job::RunObserver::saving>(observer);
  events.states_differ = casting_to<&job::RunObserver::states_differ>(observer);
  events.audited = casting_to<&job::RunObserver::audited>(observer);
  events.slow = casting_to<&job::RunObserver::slow>(observer);
  events.finished = casting_to<&job::RunObserver::finished>(observer);
  return events;
}

void report_checkpoint(const actor::Actor<job::RunObserver>& observer,
                       const checkpoint::Outcome& outcome) {
  const auto step = static_cast<std::int64_t>(outcome.id.step);
  const bool written = outcome.written.has_value();
  (void)observer.cast<&job::RunObserver::checkpoint_ended>(job::CheckpointReport{
      step, written, written ? outcome.written->string() : outcome.written.error().message,
      trouble_of(outcome)});
}

}  // namespace teson::worker
