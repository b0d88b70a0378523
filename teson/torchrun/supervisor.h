#pragma once

#include <memory>

#include "teson/base/error.h"
#include "teson/controller/control/supervisor.h"

namespace teson::torchrun {

/// The OpenSupervisor of `teson torchrun` (docs/guides/torchrun.md). The controller sees the job as
/// one replica (several with torchft) whose shards are nodes, and the supervisor has a
/// GroupSupervisor for each replica.
Result<std::unique_ptr<controller::Supervisor>> open_supervisor(
    controller::Parts& parts, controller::MeshWorkers& workers, hosts::EventQueue& queue,
    const controller::Supervisor::Reports& reports);

}  // namespace teson::torchrun
