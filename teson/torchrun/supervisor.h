#pragma once

#include <memory>

#include "teson/base/error.h"
#include "teson/controller/control/supervisor.h"

namespace teson::cluster::torchrun {

/// The OpenSupervisor of `teson torchrun` (docs/guides/torchrun.md). The controller sees the job as
/// one replica (several with torchft) whose shards are nodes, and the supervisor has a
/// GroupSupervisor for each replica.
Result<std::unique_ptr<Supervisor>> open_supervisor(Parts& parts, MeshWorkers& workers,
                                                    EventQueue& queue,
                                                    const Supervisor::Reports& reports);

}  // namespace teson::cluster::torchrun
