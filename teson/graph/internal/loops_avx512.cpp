#include "teson/graph/internal/attention_loops.h"
#include "teson/graph/internal/product_loops.h"
#include "teson/graph/internal/tile_loops.h"

namespace teson::graph {

const Loops avx512_loops{"AVX-512",          tile_function, attention_memory, attention_forward,
                         attention_backward, multiply,      multiply_memory};

}  // namespace teson::graph
