#include "teson/graph/loops.h"

#include <stdexcept>

namespace teson::graph {

const Loops* loops() {
#if defined(__x86_64__)
  if (__builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512dq")) return &avx512_loops;
  if (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma")) return &avx2_loops;
#endif
  return nullptr;
}

// Under tensor parallelism a target counts from the rank's first class, so it is not shown.
void refuse_target(std::int64_t target) {
  throw std::out_of_range(
      target < 0 ? "a target of the loss is negative, but not its ignore_index; pad with that"
                 : "a target of the loss exceeds the model's classes; check the labels");
}

}  // namespace teson::graph
