#include "teson/hosts/launchers/slurm/slurm.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::hosts {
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
  EXPECT_THAT(parse_drained_nodes(text), ElementsAre(testing::Pair("n2", "the fan is loud"),
                                                     testing::Pair("n3", "no reason given")));
  EXPECT_THAT(parse_drained_nodes("slurm_load_node error: Unable to contact slurm controller"),
              IsEmpty());
}

TEST(SlurmJobId, is_found_among_banners) {
  const auto id = parse_job_id("-----\n Welcome; we have\n2 queues\n-----\n4711;gpu\nGoodbye");
  ASSERT_TRUE(id);
  EXPECT_EQ(id->number, "4711");
  EXPECT_EQ(id->cluster, "gpu");
  EXPECT_THAT(parse_job_id("4711").value().cluster, IsEmpty());
  EXPECT_FALSE(parse_job_id("Welcome"));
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

// The forms are those of sbatch's manual.
TEST(SlurmTime, limits_are_read_as_sbatch_does) {
  using namespace std::chrono_literals;
  EXPECT_EQ(parse_time_limit("90"), 90min);
  EXPECT_EQ(parse_time_limit("1:30"), 2min);
  EXPECT_EQ(parse_time_limit("1:30:00"), 90min);
  EXPECT_EQ(parse_time_limit("1-2"), 26h);
  EXPECT_EQ(parse_time_limit("1-2:30"), 26h + 30min);
  EXPECT_EQ(parse_time_limit("1-2:30:00"), 26h + 30min);
  for (const char* none : {"0", "", "UNLIMITED", "infinite", "-1"})
    EXPECT_FALSE(parse_time_limit(none)) << none;
}

TEST(BatchJob, is_refused_if_its_notice_takes_all_its_time) {
  const auto checked = check_batch_job(batch_job(
      {"/runs/a"}, {.nodes = 2, .options = {"--time=1:00:00"}, .grace = std::chrono::hours(1)}));
  ASSERT_FALSE(checked);
  EXPECT_THAT(checked.error().message, testing::HasSubstr("3600 s leaves no time for a step"));
}

TEST(BatchJob, remembers_which_nodes_its_user_excludes) {
  const BatchJob job = batch_job({"/runs/a"}, {.options = {"--exclude=n[1-2]", "--exclude=n7"}});
  EXPECT_THAT(job.command, testing::Contains("--exclude=n[1-2],n7"));
  EXPECT_THAT(job.script, testing::HasSubstr("TESON_EXCLUDED_NODES='n[1-2],n7'\n"));
}

TEST(SlurmSupply, tells_nodes_that_may_return_from_those_that_are_excluded) {
  using enum Scheduler::Supply;
  const std::string partition = "n1 allocated\nn2 idle\nn3 idle*\nn4 drained\n";
  EXPECT_EQ(parse_supply(partition, 2, {}), enough);
  EXPECT_EQ(parse_supply(partition, 2, {"n1"}), down);
  EXPECT_EQ(parse_supply(partition, 3, {"n1", "n2"}), too_few);
}

}  // namespace
}  // namespace teson::hosts
