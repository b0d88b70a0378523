#pragma once

#include <cstdint>
#include <map>

#include "teson/cluster/torchrun/landing.h"
#include "teson/cluster/torchrun/saves.h"

namespace teson::cluster::torchrun {

/// Follows a restarted script until a verdict is due. The script may first warm up or repeat a
/// stage, so whenever its state jumps, it may have loaded its checkpoint. A `count` is a number of
/// steps in this attempt. It reads no clock.
class ResumeCheck {
 public:
  /// `expects_older`: we have passed over the newest checkpoint ourselves.
  ResumeCheck(const History& history, bool expects_older)
      : history_(history), expects_older_(expects_older) {}

  void on_sample(std::int64_t count, Sample sample);
  void on_step(std::int64_t count, const std::map<int, Fingerprint>& ranks);

  // The others need a step.

  /// The verdict, if it were due now, and the steps that the attempt made before it landed there.
  Landing landing() const;
  std::int64_t steps_before() const { return steps_before_; }
  /// Whether waiting could not change the verdict.
  bool is_settled() const;
  /// Whether the newest checkpoint belongs to a later stage, which may load it only then.
  bool repeats_stage() const;
  bool starts_over() const { return landing_.step == 0; }
  /// `needs_paths`: the verdict depends on where the script saves.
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

}  // namespace teson::cluster::torchrun
