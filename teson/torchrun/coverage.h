#pragma once

#include <cstdint>

#include "teson/torchrun/progress.h"

namespace teson::torchrun {

/// Tells the user, once in a session, which steps and saves are seen and what a restart would do.
class Coverage {
 public:
  Coverage(const controller::RunContext& run, JobProgress& job) : run_(run), job_(job) {}

  /// `elapsed`: the time since the attempt's start. `has_hooks`: a Python process has loaded
  /// Tesón's hooks.
  void look(const Progress& progress, Duration elapsed, bool has_hooks);
  /// The script seems to train, or to have trained, although no step was ever seen.
  void on_unseen_steps(bool has_hooks);

 private:
  enum class Told : std::uint8_t { nothing, no_steps, steps, no_saves, saves };

  const controller::RunContext& run_;
  JobProgress& job_;
  Told told_ = Told::nothing;
};

}  // namespace teson::torchrun
