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

}  // namespace
}  // namespace teson::cluster
