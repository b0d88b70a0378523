#include "teson/torchrun/attempt_log.h"

namespace teson::torchrun {

Outcome AttemptLog::conclude(EndedAttempt attempt, const Progress& progress) {
  is_concluded_ = true;
  attempt.first_step = progress.first_step();
  attempt.last_step = progress.step();
  attempt.furthest_step = furthest_step_;
  attempt.saved_step = job_.history.highest_saved_step();
  // A group of torchft is healed past its own steps and saves, so they say nothing about its work.
  if (job_.settings.uses_torchft) attempt.first_step = attempt.last_step;
  ended_.push_back(std::move(attempt));
  return decide_outcome(ended_, job_.settings.restarts_max);
}

}  // namespace teson::torchrun
