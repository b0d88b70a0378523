#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/controller/resolve/internal/steps.h"

namespace teson::controller {
namespace {

using testing::HasSubstr;

job::Config sharded_by(int shards) {
  return job::parse_config("", "", {"batch.lanes=64", "cluster.shards=" + std::to_string(shards)})
      .value();
}

TEST(AssignGpus, gives_each_gpu_one_worker) {
  EXPECT_EQ(assign_gpus(sharded_by(1), {8, 8})->cluster.replicas, 64);
  EXPECT_EQ(assign_gpus(sharded_by(8), {8, 8})->cluster.replicas, 8);
  EXPECT_EQ(assign_gpus(sharded_by(16), {2, 8})->cluster.replicas, 1);
  EXPECT_EQ(assign_gpus(sharded_by(1), {1, 8, true})->cluster.replicas, 2);
  EXPECT_EQ(assign_gpus(sharded_by(1), {1, 1})->train.device, job::DeviceKind::cuda);
}

TEST(AssignGpus, refuses_what_cannot_work) {
  EXPECT_THAT(assign_gpus(sharded_by(8), {1, 4}).error().message, HasSubstr("cluster.shards = 8"));
  EXPECT_THAT(assign_gpus(sharded_by(4), {2, 6}).error().message, HasSubstr("8 workers on a node"));
  EXPECT_THAT(assign_gpus(sharded_by(1), {1, 1, true}).error().message,
              HasSubstr("2 workers on a"));
  EXPECT_THAT(assign_gpus(sharded_by(1), {16, 8}).error().message, HasSubstr("batch.lanes"));
  EXPECT_THAT(assign_gpus(sharded_by(1), {16, 8}).error().message,
              testing::StartsWith("the job on 128 GPUs: "));
  job::Config on_cpus = sharded_by(1);
  on_cpus.train.device = job::DeviceKind::cpu;
  EXPECT_THAT(assign_gpus(on_cpus, {1, 2}).error().message, HasSubstr("train.device"));
}

TEST(PresumedDevice, a_pods_gpus_bind_only_a_new_job) {
  using enum job::DeviceKind;
  job::Config config;
  config.train.device = automatic;
  EXPECT_EQ(presumed_device(config, std::nullopt, true), cuda);
  EXPECT_EQ(presumed_device(config, std::nullopt, false), automatic);
  job::Config before;
  before.train.device = cpu;
  EXPECT_EQ(presumed_device(config, before, true), cpu);
  config.model.module = "model.py:Net";
  EXPECT_EQ(presumed_device(config, std::nullopt, true), cuda);
}

}  // namespace
}  // namespace teson::controller
