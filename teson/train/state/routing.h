#pragma once

#include <cstddef>
#include <span>

#include "teson/job/records.h"

namespace teson::train {

/// The length of Totals::routing for layers with so many experts each.
std::size_t routing_elements(std::span<const std::size_t> experts);

/// Fills in the router's figures from a step's Totals::routing. Layers without tokens do not count.
template <typename Number>
void record_routing(std::span<const Number> routing, std::span<const std::size_t> experts,
                    job::StepRecord& record);

}  // namespace teson::train
