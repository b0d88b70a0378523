#pragma once

#include <string_view>

namespace teson::train {

/// The first operator without a deterministic kernel that this process has run; empty if there is
/// none. From then on, two passes over the same input need not give the same bits.
/// python/nondeterminism.cpp observes these operators. Any thread.
std::string_view nondeterministic_operator();

}  // namespace teson::train
