#pragma once

#include "teson/graph/graph.h"
#include "teson/graph/loops.h"

namespace teson::graph {

/// The pass `products` with other loops than this processor's. Null: libtorch multiplies.
bool put_in_products(Graph& graph, const Loops* own);

}  // namespace teson::graph
