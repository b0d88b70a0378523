#pragma once

#include "teson/base/error.h"
#include "teson/train/optim/optimizer.h"
#include "teson/train/trainer.h"

namespace teson::train {

/// The built-in loop: applies `optimizer`, which is that of the trainer's replica, to every step.
/// It ends, and fails, as Trainer::commit does.
inline Result<void> run_training_loop(Trainer& trainer, Optimizer& optimizer) {
  while (true) {
    TESON_TRY(const auto step, trainer.commit());
    if (!step) return {};
    const auto update = optimizer.apply(step->sum, step->sum_of_squares, step->tokens);
    TESON_TRY_VOID(trainer.applied(update));
  }
}

}  // namespace teson::train
