#include "teson/graph/parallel_for.h"

#include <algorithm>
#include <atomic>
#include <exception>

#include <ATen/Parallel.h>
#include <ATen/ops/ones.h>
#include <dlfcn.h>

namespace teson::graph {
namespace {

// MKL 2024.2 detects the CPU at the first call of exp, sqrt or the like, without a lock. Another
// thread that comes at that moment gets a kernel with half the precision (pytorch#188792). So the
// first call is made while the program loads.
// NOLINTNEXTLINE(bugprone-throwing-static-initialization)
[[maybe_unused]] const bool has_chosen_vector_kernels = at::ones({1}).exp().defined();

// The threads take the ranges in any order.
struct ParallelLoop {
  const std::function<void(std::int64_t, std::int64_t)>& work;
  std::int64_t count, ranges;
  std::atomic<std::int64_t> next = 0, failures = 0;
  std::exception_ptr error;

  static void run(void* data) {
    auto& loop = *static_cast<ParallelLoop*>(data);
    for (std::int64_t i = loop.next++; i < loop.ranges; i = loop.next++) {
      try {
        loop.work(loop.count * i / loop.ranges, loop.count * (i + 1) / loop.ranges);
      } catch (...) {
        if (loop.failures++ == 0) loop.error = std::current_exception();
      }
#ifdef __SANITIZE_THREAD__
      break;  // TSan sees a race between two ranges only if different threads take them.
#endif
    }
  }
};

}  // namespace

void parallel_for(std::int64_t count, std::int64_t grain,
                  const std::function<void(std::int64_t, std::int64_t)>& work) {
  // What `omp parallel` calls. The OpenMP runtimes of GNU, LLVM and Intel all have it.
  using Start = void (*)(void (*)(void*), void* data, unsigned threads, unsigned flags);
  static const auto start = reinterpret_cast<Start>(::dlsym(RTLD_DEFAULT, "GOMP_parallel"));
  if (count <= 0) return;
  const int threads = start == nullptr || at::in_parallel_region() ? 1 : at::get_num_threads();
  const std::int64_t ranges =
      std::min<std::int64_t>(threads, count / std::max<std::int64_t>(grain, 1));
  if (ranges <= 1) return work(0, count);
  ParallelLoop loop{work, count, ranges};
  // Always the whole team, since GNU's runtime ends the threads that a smaller one leaves out.
  start(ParallelLoop::run, &loop, static_cast<unsigned>(threads), 0);
  if (loop.error) std::rethrow_exception(loop.error);
}

}  // namespace teson::graph
