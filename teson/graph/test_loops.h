#pragma once

#include <vector>

#include "teson/graph/loops.h"

namespace teson::graph {

/// The loops that this processor can run; tests try them all.
inline std::vector<const Loops*> loops_here() {
  std::vector<const Loops*> all;
#if defined(__x86_64__)
  if (loops() != nullptr) all.push_back(&avx2_loops);
  if (loops() == &avx512_loops) all.push_back(&avx512_loops);
#endif
  return all;
}

}  // namespace teson::graph
