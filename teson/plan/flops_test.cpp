#include "teson/plan/flops.h"

#include <gtest/gtest.h>

namespace teson::plan {
namespace {

TEST(Utilization, follows_the_closed_form_for_llama_3_8b) {
  const auto config =
      job::load_config(TESON_SOURCE_DIR "/configs/llama3_8b.toml",
                       {"cluster.replicas=1", "cluster.shards=8", "cluster.min_replicas=1",
                        "train.compute=bf16", "batch.sequence_length=8192", "data.vocabulary=1000"})
          .value();
  constexpr std::int64_t parameters = 8'030'261'248;
  // 6 N without the embedding, and half of 12 L H Q T.
  const double flops = 6 * (parameters - 128256.0 * 4096) + 6.0 * 32 * 32 * 128 * 8192;
  const Utilization h100(config, parameters, "1 thread, NVIDIA H100 80GB HBM3, 79.6 GiB");
  EXPECT_NEAR(h100.tflops(8 * 6000), 6000 * flops / 1e12, 1e-6);
  EXPECT_NEAR(h100.mfu(8 * 6000), 6000 * flops / 989e12, 1e-9);
  for (const char* device : {"AVX512", "NVIDIA RTX A1000", "NVIDIA A100-SXM4-40GB MIG 1g.5gb"})
    EXPECT_EQ(Utilization(config, parameters, device).mfu(1000), 0) << device;
}

TEST(Utilization, a_users_module_needs_its_own_figures) {
  job::Config config;
  config.model.module = "net.py:Net";
  config.cluster.replicas = 2;
  EXPECT_EQ(Utilization(config, 1000, "").tflops(1000), 0);
  config.train.flops_per_token = 1e9;
  config.train.peak_tflops = 2;
  EXPECT_DOUBLE_EQ(Utilization(config, 1000, "").mfu(1000), 0.25);
}

}  // namespace
}  // namespace teson::plan
