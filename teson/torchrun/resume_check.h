#pragma once

#include <cstdint>
#include <map>

#include "teson/torchrun/landing.h"
#include "teson/torchrun/saves.h"

namespace teson::torchrun {

/// Tracks the resume point (Landing) of a restarted script until a verdict is due. The script may
/// first warm up or repeat a stage, so any jump in its state may be the load of its checkpoint. A
/// `count` is a number of steps in this attempt. Reads no clock.
class ResumeCheck {
 public:
  /// `expects_older`: Tesón itself has fallen back from the newest checkpoint.
  ResumeCheck(const History& history, bool expects_older)
      : history_(history), expects_older_(expects_older) {}

  void on_sample(std::int64_t count, Sample sample);
  void on_step(std::int64_t count, const std::map<int, Fingerprint>& ranks);

  // The methods below require at least one call of `on_step`.

  /// The resume point as known so far, and the number of steps that the attempt made before
  /// reaching that point.
  Landing landing() const;
  std::int64_t steps_before() const { return steps_before_; }
  /// Whether waiting could not change the verdict.
  bool is_settled() const;
  /// Whether the script repeats an earlier stage, and so may load the newest checkpoint only when
  /// it reaches that checkpoint's stage.
  bool repeats_stage() const;
  bool starts_over() const { return landing_.step == 0; }
  /// Whether the verdict must come before `write` may proceed. `needs_paths`: the verdict depends
  /// on where the script saves.
  bool is_due_before(const Write& write, bool needs_paths = false) const;

 private:
  Landing locate_after(std::int64_t count, const std::map<int, Fingerprint>& ranks) const;
  bool replaces_landing(const Landing& next, bool has_optimizer_jumped) const;
  /// The job's step that the script is at, going by its landing.
  std::int64_t position() const { return landing_.step + count_ - steps_before_; }

  const History& history_;
  const bool expects_older_;
  std::map<std::int64_t, Samples> samples_;  ///< by count
  std::int64_t count_ = 0;
  Fingerprint last_;
  Landing landing_;
  std::int64_t steps_before_ = 0;
  std::map<int, Fingerprint> landing_ranks_;
  bool has_new_samples_ = false;
};

}  // namespace teson::torchrun
