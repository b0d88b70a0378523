#pragma once

#include <cstdint>

#include "teson/quorum/record.h"

namespace teson::train {

/// The steps between audits with which they take at most `cost` (above 0) of the step time. An
/// audit takes one wave, and a step as many as the busiest replica has. Pure.
std::int64_t audit_interval(double cost, const quorum::EpochRecord& epoch);

/// Which of a step's `waves` the audit after it computes again. Pure.
int audited_wave(std::uint64_t seed, std::int64_t step, int waves);

}  // namespace teson::train
