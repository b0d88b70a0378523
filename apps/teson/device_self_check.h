#pragma once

#include "teson/base/error.h"

namespace teson::apps {

/// `teson devices --test`: prints the outcome of each check. Fails if one does, and then keeps the
/// logs. `invalid` if there is no GPU.
Result<void> check_devices();

}  // namespace teson::apps
