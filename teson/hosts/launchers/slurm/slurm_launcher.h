#pragma once

#include <memory>

#include "teson/hosts/launchers/launcher.h"

namespace teson::hosts {

std::unique_ptr<const Launcher> slurm_launcher();

}  // namespace teson::hosts
