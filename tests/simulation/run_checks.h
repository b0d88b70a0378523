#pragma once

#include <optional>
#include <string>
#include <vector>

#include "teson/job/config.h"
#include "teson/job/reports.h"
#include "tests/simulation/scripted_job.h"

namespace teson::simulation {

/// What of a run's records can be counted on.
struct Expected {
  /// All steps were told to a controller that lived to write them down. Otherwise some may be
  /// missing, but the run must say so.
  bool records = true;
  /// Nobody was made to hang or to be slow, or to be silent: then nobody is taken for it.
  bool all_work = true;
  bool all_are_heard = true;
  bool audits_pass = true;   ///< nobody miscomputes
  bool loses_steps = false;  ///< so the summary must count some
  /// The causes of all failures, where they are known.
  std::optional<std::vector<std::string>> failures = std::vector<std::string>();
  bool replacements_fail = false;  ///< by a planted flaw, so that more failures may follow those
};

/// What is wrong with a run that has come to its end: its last step, its weights, and what its
/// folder says of it.
std::vector<std::string> check_run(const job::Config& config, const job::RunEnd& end,
                                   const Expected& expected);
/// The same for a script.
std::vector<std::string> check_script_run(const job::Config& config, const job::RunEnd& end,
                                          const Expected& expected, const ScriptedJob& script);

}  // namespace teson::simulation
