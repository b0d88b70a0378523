#pragma once

#include <cstdlib>

#include "teson/job/config.h"

namespace teson::engine {

/// The same job on the test device.
inline job::Config on_test_device(job::Config config) {
  ::setenv("TESON_DEVICE_PLUGIN", TESON_TEST_DEVICE, 1);
  config.train.device = job::DeviceKind::cuda;
  return config;
}

}  // namespace teson::engine
