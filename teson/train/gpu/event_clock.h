#pragma once

#include <memory>

#include "teson/cuda/gpu.h"
#include "teson/profile/device_clock.h"

namespace teson::train {

/// Times a device with its events. The stream that is current now is its compute stream.
std::unique_ptr<profile::DeviceClock> event_clock(const cuda::Gpu& gpu);

}  // namespace teson::train
