#pragma once

#include <memory>

#include <c10/core/Device.h>

#include "teson/train/parallel/side_stream.h"

namespace teson::engine {

/// A stream of high priority from the device's pool.
std::unique_ptr<train::SideStream> side_stream(c10::Device device);

}  // namespace teson::engine
