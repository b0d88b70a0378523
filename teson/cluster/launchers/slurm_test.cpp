#include "teson/cluster/launchers/slurm.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::cluster {
namespace {

using testing::ElementsAre;
using testing::IsEmpty;

TEST(DrainedNodes, are_told_with_their_reason) {
  // As SLURM 22.05 prints them, shortened.
  constexpr const char* text =
      "NodeName=n1 Arch=x86_64 CoresPerSocket=1 State=ALLOCATED ThreadsPerCore=1 TmpDisk=0\n"
      "NodeName=n2 Arch=x86_64 CoresPerSocket=1 State=MIXED+DRAIN ThreadsPerCore=1 "
      "ExtSensorsTemp=n/s Reason=the fan is loud [root@2026-12-21T05:00:00]\n"
      "NodeName=n3 State=FAILING Partitions=main";
  EXPECT_THAT(parse_drained_nodes(text), ElementsAre(DrainedNode{"n2", "the fan is loud"},
                                                     DrainedNode{"n3", "no reason given"}));
  EXPECT_THAT(parse_drained_nodes("slurm_load_node error: Unable to contact slurm controller"),
              IsEmpty());
}

TEST(SlurmTime, is_read_as_squeue_prints_it) {
  using namespace std::chrono_literals;
  EXPECT_EQ(parse_slurm_time("0:07"), 7s);
  EXPECT_EQ(parse_slurm_time("59:30"), 59min + 30s);
  EXPECT_EQ(parse_slurm_time("3:00:05"), 3h + 5s);
  EXPECT_EQ(parse_slurm_time("2-01:10:00"), 49h + 10min);
  for (const char* other : {"UNLIMITED", "NOT_SET", "INVALID", "", "1:2:3:4"})
    EXPECT_FALSE(parse_slurm_time(other)) << other;
}

TEST(SlurmGpus, are_those_of_the_node_with_the_fewest) {
  const std::string job =
      "   JOB_GRES=gpu:14\n     Nodes=n1 CPU_IDs=0-95 Mem=0 GRES=nvme:1,gpu:h100:8(IDX:0-7)\n";
  EXPECT_EQ(parse_gpus_per_node(job), 8);
  EXPECT_EQ(parse_gpus_per_node(job + "     Nodes=n2 CPU_IDs=0-95 Mem=0 GRES=gpu:6(IDX:0-2,5-7)"),
            6);
  EXPECT_EQ(parse_gpus_per_node("     Nodes=n[1-2] CPU_IDs=0-1 Mem=0 GRES="), 0);
}

TEST(BatchJob, is_signalled_early_enough_for_its_grace_period) {
  const auto command = [](int grace_seconds) {
    return batch_job({"/runs/a"}, {.nodes = 2, .grace = std::chrono::seconds(grace_seconds)})
        .command;
  };
  EXPECT_THAT(command(10), testing::Contains("--signal=B:TERM@90"));
  EXPECT_THAT(command(300), testing::Contains("--signal=B:TERM@320"));
}

}  // namespace
}  // namespace teson::cluster
