#pragma once

#include <filesystem>

#include "teson/base/random.h"
#include "teson/job/config.h"

namespace teson::simulation {

/// A run of small_engine in `folder`, on so many hosts beside the controller's.
job::Config make_config(CounterRandom& random, const std::filesystem::path& folder, int hosts);
/// A run may be resumed with any other mesh.
void choose_mesh(CounterRandom& random, job::Config& config, int hosts);

}  // namespace teson::simulation
