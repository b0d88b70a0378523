#pragma once

#include <memory>

#include <c10/core/Device.h>

#include "teson/profile/device_clock.h"

namespace teson::engine {

/// Times a device with libtorch's events. The stream that is current now is its compute stream.
std::unique_ptr<profile::DeviceClock> event_clock(c10::Device device);

}  // namespace teson::engine
