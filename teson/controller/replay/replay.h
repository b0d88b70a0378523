#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/controller/replay/explanation.h"

namespace teson::controller {

struct ReplayRequest {
  std::filesystem::path run;
  std::int64_t step = 0;
  std::vector<std::string> overrides;  ///< as after --set; without any, the fewest workers
};

/// Trains a run again on this host, from its checkpoint before a step up to that step, in a
/// temporary folder. The run's own is only read. Progress goes to standard error. It takes the
/// run's signals, so call it before any thread starts; after one, the error is `aborted`.
Result<Explanation> replay_step(const ReplayRequest& request);

/// The same for prepare_debugging, whose folder it returns: the debugger stops in the step. That
/// may also be the one after the run's last.
Result<std::filesystem::path> prepare_debugging_step(const ReplayRequest& request);

}  // namespace teson::controller
