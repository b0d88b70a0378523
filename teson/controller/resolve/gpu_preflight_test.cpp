#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/controller/resolve/internal/steps.h"
#include "teson/hosts/local_gpus.h"

namespace teson::controller {
namespace {

// On eight shards, the state of the 8B model takes 16.06 GB and its buffers 0.40 GB.
job::Config job_on_eight_gpus(const std::string& preset) {
  return job::load_config("", {"model.preset=" + preset, "train.compute=bf16", "cluster.replicas=1",
                               "cluster.shards=8", "cluster.share=weights", "batch.lanes=8",
                               "batch.sequences=1", "batch.sequence_length=8192"})
      .value();
}

Result<std::string> canned_dry_run(const job::Config&) {
  return R"({"selective": {"local": 0, "resident": 0, "sharded": 30000000000},
             "full": {"local": 0, "resident": 0, "sharded": 10000000000},
             "evaluation": 9000000000})";
}

Result<std::string> fit_llama(job::Config& config, const GpuCheck& check,
                              const plan::DryRun& dry_run = canned_dry_run) {
  const plan::Model model = plan::describe_llama(config, job::model_shape(config).value());
  return fit_gpu_memory(config, {model, dry_run}, check);
}

TEST(GpuPreflight, divides_a_gpu_among_the_workers_that_share_it) {
  const char* two = "libtorch 2\nGPU 0: A, B, 2.0 GiB\nGPU 1: C, 1.0 GiB";
  EXPECT_EQ(hosts::gpu_bytes_per_worker(two, 1), 2147483648.0);
  EXPECT_EQ(hosts::gpu_bytes_per_worker(two, 3), 536870912.0);
  for (const char* unknown : {"", "no GPU", "GPU 0: test device", "GPU 0: A, many GiB"})
    EXPECT_FALSE(hosts::gpu_bytes_per_worker(unknown, 1)) << unknown;
}

TEST(GpuPreflight, settles_recompute_and_warns_about_the_evaluator) {
  job::Config config = job_on_eight_gpus("llama3-8b");
  EXPECT_THAT(fit_llama(config, {.capacity = 40e9}).value(),
              testing::HasSubstr("evaluator needs 9.00 GB"));
  EXPECT_EQ(config.train.recompute, job::Recompute::full);
  config.train.recompute.reset();
  config.train.memory_budget = 64e9;
  EXPECT_EQ(fit_llama(config, {.capacity = 40e9}).value(), "");
  EXPECT_EQ(config.train.recompute, job::Recompute::selective);
}

TEST(GpuPreflight, a_login_node_refuses_only_what_fits_no_known_gpu) {
  job::Config large = job_on_eight_gpus("llama3-70b"), huge = job_on_eight_gpus("llama3.1-405b");
  EXPECT_FALSE(fit_llama(large, {.capacity = 80e9}));
  EXPECT_TRUE(fit_llama(large, {}));
  EXPECT_FALSE(fit_llama(huge, {}));
}

TEST(GpuPreflight, a_small_job_fits_a_small_gpu_without_a_dry_run) {
  job::Config config = job::load_config("").value();
  const auto unexpected = [](const job::Config& asked) {
    ADD_FAILURE();
    return canned_dry_run(asked);
  };
  EXPECT_EQ(fit_llama(config, {.capacity = 2e9}, unexpected).value(), "");
}

TEST(ChooseEngine, a_cpp_module_on_a_gpu_is_eager_unless_it_asks_for_the_graph) {
  using enum job::EngineKind;
  const auto settled = [](job::Config config, const std::optional<job::Config>& before = {}) {
    choose_engine(config, before);
    return config;
  };
  job::Config plain;
  plain.model.module = "./net";
  EXPECT_FALSE(settled(plain).train.engine);
  plain.train.device = job::DeviceKind::cpu;
  EXPECT_EQ(settled(plain).train.engine, graph);
  plain.train.device = job::DeviceKind::cuda;
  EXPECT_EQ(settled(plain).train.engine, eager);
  job::Config named = plain, sharded = plain, full = plain;
  named.train.engine = graph;
  sharded.cluster = {.shards = 2, .share = job::Share::gradients};
  full.train.recompute = job::Recompute::full;
  for (const job::Config& config : {named, sharded, full}) {
    EXPECT_EQ(settled(config).train.engine, graph);
    EXPECT_EQ(settled(plain, settled(config)).train.engine, graph);
  }
}

}  // namespace
}  // namespace teson::controller
