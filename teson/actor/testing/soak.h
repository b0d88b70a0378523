#pragma once

// What `make soak` tells a test program through the environment.

#include <cstdint>
#include <cstdlib>
#include <string_view>

#include "teson/base/random.h"

namespace teson::actor::testing {

/// TESON_TEST_SEED, or a random number if it is not set. Either is below 2^31.
inline std::uint64_t soak_seed() {
  const char* const seed = std::getenv("TESON_TEST_SEED");
  return seed != nullptr ? std::strtoull(seed, nullptr, 10) : entropy64() >> 33;
}

/// How many of `count` seeds or faults to try: all with TESON_TEST_ALL=1, and otherwise a sample.
inline std::uint64_t soak_count(std::uint64_t count) {
  constexpr std::uint64_t sample_one_in = 8;
  const char* const all = std::getenv("TESON_TEST_ALL");
  if (all != nullptr && std::string_view(all) == "1") return count;
  return (count + sample_one_in - 1) / sample_one_in;
}

}  // namespace teson::actor::testing
