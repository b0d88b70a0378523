#pragma once

#include "teson/job/config.h"

namespace teson::job {

/// Returns the configuration as reports, manifests and buckets get it. A script's arguments may
/// hold secrets, so one digest takes their place. Applying this twice changes nothing more, and
/// config_difference takes the result for the same run.
Config public_config(Config config);

}  // namespace teson::job
