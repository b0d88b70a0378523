#pragma once

#include <concepts>
#include <string>
#include <string_view>

#include <fmt/format.h>

namespace teson {

/// A number and its noun, whose plural ends in "s": "1 replica", "2 replicas".
std::string counted(std::integral auto count, std::string_view noun) {
  return fmt::format("{} {}{}", count, noun, count == 1 ? "" : "s");
}

}  // namespace teson
