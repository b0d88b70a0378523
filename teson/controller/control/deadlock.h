#pragma once

#include <map>
#include <string>

namespace teson::controller {

/// Tells from the stacks of a replica's idle workers (see job::Diagnostics) whether the workers are
/// deadlocked, or may be waiting for data. Every worker must wait for a lock, a collective or a
/// timer, and some worker must be in a pass or the update. `teson torchrun` has the same rule, in
/// python/teson/torchrun/deadlock.py; tests/support/deadlock_stacks.txt holds both to it.
bool is_deadlock(const std::map<int, std::string>& stacks);

}  // namespace teson::controller
