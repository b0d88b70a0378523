#pragma once

#include <string>

#include "teson/base/error.h"

namespace teson::cluster::torchrun {

/// The worker process of one node for one attempt. It starts teson.torchrun.node with this
/// interpreter, and relays between it and the controller. The ranks stay in its process group, so
/// whoever reaps it kills them too. Call it before any thread is started.
Result<void> run_keeper(const std::string& python);

}  // namespace teson::cluster::torchrun
