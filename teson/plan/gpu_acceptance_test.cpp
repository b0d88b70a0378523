#include "teson/plan/gpu_acceptance.h"

#include <gtest/gtest.h>

namespace teson::plan {
namespace {

TEST(GpuAcceptance, rejects_wrong_results_and_collapsed_bandwidth) {
  const char* const h100 = "NVIDIA H100 80GB HBM3, 79.6 GiB";
  EXPECT_TRUE(accept_gpu({h100, 0, 2.5e12, 12e9}));
  EXPECT_EQ(accept_gpu({h100, 3, 2.5e12, 12e9}).error().message,
            "3 elements of a matmul are wrong");
  EXPECT_EQ(accept_gpu({h100, 0, 0.2e12, 12e9}).error().message,
            "memory bandwidth is 200.0 GB/s, expected over 335");
  EXPECT_EQ(accept_gpu({h100, 0, 2.5e12, 0.8e9}).error().message,
            "host-to-device bandwidth is 0.8 GB/s, expected over 2");
}

TEST(GpuAcceptance, judges_only_the_results_of_unknown_products) {
  EXPECT_TRUE(accept_gpu({"NVIDIA T4", 0, 1e9, 1e8}));
  EXPECT_TRUE(accept_gpu({"NVIDIA H100 80GB HBM3 MIG 1g.10gb", 0, 1e9, 1e8}));
  EXPECT_FALSE(accept_gpu({"NVIDIA T4", 1, 1e12, 1e10}));
}

}  // namespace
}  // namespace teson::plan
