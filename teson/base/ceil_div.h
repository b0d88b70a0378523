#pragma once

#include <concepts>

namespace teson {

/// The quotient, rounded up. `dividend` is at least 0, and `divisor` at least 1.
constexpr auto ceil_div(std::integral auto dividend, std::integral auto divisor) {
  return (dividend + divisor - 1) / divisor;
}

}  // namespace teson
