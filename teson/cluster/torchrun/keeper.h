#pragma once

#include <string>

#include "teson/base/error.h"

namespace teson::cluster::torchrun {

/// The worker process of one node for one attempt. It starts teson.torchrun.node with this
/// interpreter, and relays between it and the controller. Whoever reaps it kills the node,
/// whose watchdog then kills the ranks. Call it before any thread is started.
Result<void> run_keeper(const std::string& python);

}  // namespace teson::cluster::torchrun
