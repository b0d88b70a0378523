#pragma once

#include <string>
#include <vector>

namespace teson::apps {

// The parts of `teson devices` that need libtorch. Each returns the exit status.

/// Prints what there is to compute on.
int run_devices();
/// Compares a GPU's gradients with the CPU's, and prints a line for each case.
int run_gradient_checks();
/// One rank of those that verify and time the collectives; rank 0 prints. The arguments are a
/// private folder in which they meet, the rank and the number of ranks.
int run_collective_checks(const std::vector<std::string>& arguments);

}  // namespace teson::apps
