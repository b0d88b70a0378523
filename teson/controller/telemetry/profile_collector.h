#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <string_view>

#include "teson/actor/actor.h"
#include "teson/base/clock.h"
#include "teson/base/error.h"
#include "teson/job/config.h"
#include "teson/job/profile.h"
#include "teson/job/run_folder.h"

namespace teson::controller {

/// What --profile asks for.
struct ProfileWanted {
  std::optional<job::StepRange> steps;  ///< unset: a few, after the session's first ones
};

/// "100-104", or "100" for one step. `invalid` for anything else, or too many steps.
Result<job::StepRange> parse_step_range(std::string_view text);

/// The steps to record in a session that trains from after step `done` up to step `steps`. Nothing
/// if they are over; `invalid` if the run never gets to them.
Result<std::optional<job::StepRange>> steps_to_profile(const ProfileWanted& wanted,
                                                       std::int64_t done, std::int64_t steps);

/// The first steps that workers can still record, if they have just committed `step` in `seconds`.
job::StepRange next_steps_to_profile(std::int64_t step, double seconds);

/// Gathers the workers' recordings into the run's profile.json and profile.txt. It streams the
/// trace to disk on a thread of its own, and keeps only sums. Nothing that goes wrong here stops
/// the run. The controller's thread.
class ProfileCollector {
 public:
  /// Hosts the actors that workers report to.
  ProfileCollector(const job::Config& config, const job::RunPaths& paths, job::StepRange steps,
                   actor::Hosting& system);

  const job::ProfileOrder& order() const { return order_; }

  void committed(std::int64_t step);
  /// Whether the last step is committed, and all its reports are here or overdue.
  bool is_due() const;
  /// Waits briefly for the reports of committed steps, completes the files, and returns the text
  /// for the user. Reports that come later are dropped.
  std::string finish();

 private:
  class Files;
  class Sink;

  std::shared_ptr<Files> files_;
  job::ProfileOrder order_;
  Duration patience_;             ///< for the reports of a step
  std::int64_t newest_step_ = 0;  ///< of those to record that are committed
  Instant overdue_{};             ///< its reports
};

}  // namespace teson::controller
