#include "teson/torchrun/failed_hosts.h"

#include "teson/controller/control/parts_fixture.h"

namespace teson::torchrun {
namespace {

TEST(FailedHosts, a_host_is_avoided_after_its_second_failure_but_gets_no_record) {
  controller::TestParts parts({.spares = 1});
  FailedHosts hosts(parts);
  hosts.suspect("a");
  hosts.suspect("b");
  EXPECT_THAT(parts.workers.avoided, testing::IsEmpty());
  hosts.suspect("b");
  EXPECT_EQ(parts.workers.avoided, controller::TestParts::Names{"b"});
  EXPECT_THAT(parts.workers.cordoned, testing::IsEmpty()) << "without a spare, it is still used";
  EXPECT_THAT(parts.cordon.remembered().names(), testing::IsEmpty());
}

TEST(FailedHosts, no_deep_check_runs_beside_a_rank_that_has_survived_sigkill) {
  controller::TestParts parts({.deep_check = {"true"}});
  parts.workers.placed.clear();
  FailedHosts hosts(parts);
  hosts.on_survivors({"a"}, 2);
  hosts.suspect("a");
  hosts.suspect("b");
  parts.suspects.start_due("");
  EXPECT_EQ(parts.calls(), controller::TestParts::Calls{"check b"});
  EXPECT_EQ(parts.workers.avoided, controller::TestParts::Names{"a"});
}

}  // namespace
}  // namespace teson::torchrun
