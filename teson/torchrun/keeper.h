#pragma once

#include <string>

#include "teson/base/error.h"

namespace teson::torchrun {

/// Runs the keeper: the worker process of one node for one attempt. The keeper starts
/// teson.torchrun.node with the interpreter `python`, and relays messages between that node process
/// and the controller. Whoever reaps the keeper kills the node process, whose watchdog then kills
/// the ranks. Call this function before any thread is started.
Result<void> run_keeper(const std::string& python);

}  // namespace teson::torchrun
