#pragma once

#include <exception>
#include <string_view>

#include "teson/base/error.h"

namespace teson::engine {

/// "forward pass: " and the first line of what libtorch says; and what helps, where a device's
/// memory is too small.
Failure from_torch(std::string_view what, const std::exception& error);

}  // namespace teson::engine
