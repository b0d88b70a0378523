#pragma once

#include <span>
#include <string_view>

#include "teson/hosts/launchers/launcher.h"

namespace teson::hosts {

/// One for each scheduler that Tesón supports.
std::span<const Launcher* const> launchers();

/// That of the job in which this process runs. Outside any job, it has Launcher's defaults.
const Launcher& own_launcher();

/// The first one that takes batch jobs from this machine, or null.
const Launcher* batch_launcher();

/// Null if none has that name.
const Launcher* find_launcher(std::string_view name);

}  // namespace teson::hosts
