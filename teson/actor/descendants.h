#pragma once

#include <sys/types.h>

namespace teson::actor {

// A process group does not hold all that a proc has started: servers start sessions of their own,
// daemons lose their parents, and setproctitle overwrites a process's environment. A resource limit
// is inherited through all of that, and /proc/PID/limits shows it. So a proc marks its descendants
// with a number in RLIMIT_LOCKS, which Linux has not enforced since 2.4.25. A process that resets
// this limit, as `prlimit --locks=unlimited` does, leaves the proc's family.

/// Marks this process and all that it starts from now on. Whoever reaps this proc then kills them.
/// Does nothing if the hard limit is not unlimited.
void mark_descendants();

/// Kills the processes that have the mark of `proc`, except `proc` itself. Does nothing unless
/// `proc` has called mark_descendants. `proc` must not have been reaped yet. Async-signal-safe.
void kill_descendants(pid_t proc);

}  // namespace teson::actor
