#include "teson/worker/reports.h"

namespace teson::worker {

train::TrainerEvents report_to(const actor::Actor<job::RunObserver>& observer,
                               const job::WorkerOrder& order, const Origin& origin) {
  train::TrainerEvents events;
  events.committed = [=](const job::StepReport& step) {
    (void)observer.cast<&job::RunObserver::step_committed>(step);
  };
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
        job::CheckpointReport{step, false, error.message, ""});
  };
  events.saving = [=](std::int64_t step) { (void)observer.cast<&job::RunObserver::saving>(step); };
  events.states_differ = [=](const job::StateReport& found) {
    (void)observer.cast<&job::RunObserver::states_differ>(found);
  };
  events.audited = [=](const job::AuditReport& found) {
    (void)observer.cast<&job::RunObserver::audited>(found);
  };
  events.slow = [=](const job::SlowReport& found) {
    (void)observer.cast<&job::RunObserver::slow>(found);
  };
  events.finished = [=](const job::RunEnd& end) {
    (void)observer.cast<&job::RunObserver::finished>(end);
  };
  return events;
}

namespace {

std::string trouble_of(const checkpoint::Outcome& outcome) {
  if (!outcome.tidied) return "old checkpoints were not removed: " + outcome.tidied.error().message;
  if (outcome.removed_early.empty()) return "";
  return "the disk has no room for checkpoint.keep checkpoints and one more: the oldest are "
         "removed before the next is written";
}

}  // namespace

void report_checkpoint(const actor::Actor<job::RunObserver>& observer,
                       const checkpoint::Outcome& outcome) {
  const auto step = static_cast<std::int64_t>(outcome.id.step);
  const bool written = outcome.written.has_value();
  (void)observer.cast<&job::RunObserver::checkpoint_ended>(job::CheckpointReport{
      step, written, written ? outcome.written->string() : outcome.written.error().message,
      trouble_of(outcome)});
}

}  // namespace teson::worker
