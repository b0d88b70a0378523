#include "teson/controller/control/choose_workers.h"

#include <string>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::controller {
namespace {

job::Config job_of(const std::string& preset, std::vector<std::string> keys = {}) {
  keys.insert(keys.begin(), {"model.preset=" + preset, "batch.lanes=4", "batch.sequences=1",
                             "batch.sequence_length=256"});
  return job::parse_config("", "test", keys).value();
}

WorkerChoice choice_for(const std::string& preset, const Hardware& hardware) {
  job::Config config = job_of(preset);
  if (hardware.gpus > 0) config.train.compute = job::Compute::bf16;
  return choose_workers(config, plan::describe_llama(config, job::model_shape(config).value()),
                        hardware);
}

constexpr std::int64_t gb = 1'000'000'000;

TEST(ChooseWorkers, gives_a_small_model_a_worker_per_core_and_no_threads) {
  EXPECT_EQ(choice_for("tiny", {1, 16 * gb}), (WorkerChoice{2, 1, 1, 4}));
  EXPECT_EQ(choice_for("tiny", {6, 16 * gb}), (WorkerChoice{6, 1, 1, 6}));
  EXPECT_EQ(choice_for("tiny", {64, 16 * gb}), (WorkerChoice{8, 1, 1, 8}));
}

// Llama 3.2 1B has 20 GB of weights, gradients and moments, and a checkpoint's copy has 15 GB.
TEST(ChooseWorkers, uses_all_cores_with_as_many_replicas_as_there_is_memory_for) {
  for (const auto& [memory, replicas] :
       {std::pair(1000, 8), std::pair(220, 4), std::pair(120, 2), std::pair(55, 1)}) {
    const WorkerChoice choice = choice_for("llama3.2-1b", {32, memory * gb});
    EXPECT_TRUE(choice.fits) << memory;
    EXPECT_EQ(choice.replicas, replicas) << memory;
    EXPECT_EQ(choice.replicas * choice.shards * choice.threads, 32) << memory;
  }
  EXPECT_FALSE(choice_for("llama3.2-1b", {32, 16 * gb}).fits);
}

// Llama 3 8B has 128 GB of weights, gradients and moments.
TEST(ChooseWorkers, takes_every_gpu_and_shards_what_does_not_fit_one) {
  const Hardware node{.cores = 64, .memory_bytes = 1000 * gb, .gpus = 8, .gpu_bytes = 80e9};
  EXPECT_EQ(choice_for("llama3.2-1b", node), (WorkerChoice{8, 1, 1, 8}));
  EXPECT_EQ(choice_for("llama3-8b", node), (WorkerChoice{2, 4, 1, 8}));
  EXPECT_FALSE(choice_for("llama3-70b", node).fits);
  EXPECT_EQ(choose_workers(job_of("tiny"), std::nullopt, node), (WorkerChoice{1, 8, 1, 8}));
}

TEST(IdleCores, are_reported_with_the_remedies_that_would_help) {
  const auto warning = [](const job::Config& config, std::vector<HostLoad> hosts) {
    return idle_cores_warning(config, config.cluster.replicas, hosts);
  };
  EXPECT_EQ(warning(job_of("llama3.2-1b"), {{2, 32}}),
            "the workers use 2 of 32 CPU cores. To use more: --set cluster.replicas=4 (same "
            "results, more memory), or --set train.threads=16 (in a new run, as it changes "
            "rounding)");
  EXPECT_THAT(warning(job_of("llama3.2-1b", {"train.mode=elastic"}), {{1, 16}, {1, 4}}),
              testing::HasSubstr("2 of 20 CPU cores. To use more: --set train.threads=4 "));
  EXPECT_EQ(warning(job_of("llama3.2-1b", {"train.threads=9"}), {{2, 32}}), "");
  EXPECT_EQ(warning(job_of("llama3.2-1b", {"train.device=cuda"}), {{2, 32}}), "");
  EXPECT_EQ(warning(job_of("llama3.2-1b"), {{2, 0}}), "");
  EXPECT_EQ(warning(job_of("tiny", {"cluster.replicas=4"}), {{4, 64}}), "");
}

}  // namespace
}  // namespace teson::controller
