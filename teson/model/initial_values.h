#pragma once

#include <cstdint>
#include <span>

namespace teson::model {

/// Part of what the initial values are a function of: each block has a generator of its own.
inline constexpr std::int64_t initial_block = std::int64_t{64} * 1024;

/// Fills `values` with the blocks of a parameter from `first_block` on. Block b holds `deviation`
/// times the normals of CounterRandom({seed, name_key, b}), whatever the CPU and the thread count.
void draw_normal(std::span<float> values, std::int64_t first_block, std::uint64_t seed,
                 std::uint64_t name_key, double deviation);

}  // namespace teson::model
