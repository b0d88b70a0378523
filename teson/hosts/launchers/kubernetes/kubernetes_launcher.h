#pragma once

#include <memory>

#include "teson/hosts/launchers/kubernetes/kubernetes_objects.h"
#include "teson/hosts/launchers/launcher.h"

namespace teson::hosts {

/// `options`: what the command line says of the pods themselves. A Submission gives the rest.
std::unique_ptr<const Launcher> kubernetes_launcher(
    std::shared_ptr<const PodsWanted> options = std::make_shared<PodsWanted>());

}  // namespace teson::hosts
