#include "teson/graph/parallel_for.h"

#include <atomic>
#include <chrono>
#include <cmath>
#include <cstdlib>
#include <stdexcept>
#include <thread>
#include <vector>

#include <ATen/Parallel.h>
#include <ATen/ops/linspace.h>
#include <gtest/gtest.h>

namespace teson::graph {
namespace {

// Each range waits for the other, so one thread alone cannot pass.
TEST(ParallelFor, runs_ranges_at_the_same_time_and_each_item_once) {
  at::set_num_threads(2);
  std::atomic<int> begun = 0;
  std::vector<int> visits(7);
  parallel_for(7, 1, [&](std::int64_t begin, std::int64_t end) {
    const auto deadline = std::chrono::steady_clock::now() + std::chrono::minutes(1);
    for (++begun; begun < 2 && std::chrono::steady_clock::now() < deadline;)
      std::this_thread::yield();
    EXPECT_EQ(begun, 2);
    for (std::int64_t i = begin; i < end; ++i)
      ++visits[static_cast<std::size_t>(i)];
  });
  EXPECT_EQ(visits, std::vector<int>(7, 1));
  EXPECT_THROW(parallel_for(2, 1, [](auto, auto) { throw std::runtime_error("in a range"); }),
               std::runtime_error);
  at::set_num_threads(1);
}

// If MKL had not chosen yet, this variable would give it what the loser of its race sees.
TEST(ParallelFor, vector_kernels_are_chosen_before_threads_can_race_for_them) {
  ::setenv("MKL_VML_DEBUG_CPU_TYPE", "9", 1);
  const at::Tensor x = at::linspace(0, 1, 64, at::kDouble);
  const at::Tensor found = x.exp();
  ::unsetenv("MKL_VML_DEBUG_CPU_TYPE");
  for (int i = 0; i < 64; ++i)
    EXPECT_DOUBLE_EQ(found[i].item<double>(), std::exp(x[i].item<double>()));
}

#ifdef __SANITIZE_THREAD__
TEST(ParallelFor, tsan_reports_a_race_between_ranges) {
  // The child is a new process, whose report must not go where real ones are collected.
  GTEST_FLAG_SET(death_test_style, "threadsafe");
  ::setenv("TSAN_OPTIONS", "halt_on_error=1", 1);
  const auto race = [] {
    at::set_num_threads(2);
    std::int64_t last = 0;
    parallel_for(2, 1, [&](std::int64_t begin, std::int64_t) { last = begin; });
  };
  EXPECT_DEATH(race(), "data race");
}
#endif

}  // namespace
}  // namespace teson::graph
