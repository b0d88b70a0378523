#pragma once

#include <span>
#include <string>

#include "teson/graph/graph.h"

namespace teson::graph {

/// An operator's inputs as a profile shows them, the first few: "f32[256, 64] f32[64, 192]".
std::string shapes_text(std::span<const Value> values);

}  // namespace teson::graph
