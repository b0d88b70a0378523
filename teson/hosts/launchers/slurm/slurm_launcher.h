#pragma once

#include <memory>

#include "teson/hosts/launchers/launcher.h"

namespace teson::cluster {

std::unique_ptr<const Launcher> slurm_launcher();

}  // namespace teson::cluster
