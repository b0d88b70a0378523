#include "teson/controller/control/suspect_checks.h"

#include "teson/controller/control/parts_fixture.h"

namespace teson::controller {
namespace {

TEST(SuspectChecksTest, the_host_of_a_dead_replica_is_cordoned_while_it_is_checked) {
  TestParts parts({.deep_check = {"true"}});
  ASSERT_TRUE(parts.exits(1));
  parts.suspects.start_due("");
  EXPECT_EQ(parts.calls(), TestParts::Calls{"check b"});
  EXPECT_EQ(parts.workers.cordoned, TestParts::Names{"b"});
  parts.cordon.on_drain_changed("b");
  EXPECT_EQ(parts.workers.cordoned, TestParts::Names{"b"});
  parts.suspects.on_checked("b");
  EXPECT_THAT(parts.workers.cordoned, testing::IsEmpty());
}

TEST(SuspectChecksTest, nothing_happens_without_a_check) {
  TestParts parts;
  ASSERT_TRUE(parts.exits(1));
  parts.suspects.start_due("");
  EXPECT_THAT(parts.calls(), testing::IsEmpty());
}

TEST(SuspectChecksTest, a_check_waits_until_nothing_else_runs_on_the_host) {
  TestParts parts({.deep_check = {"true"}});
  parts.workers.placed[1] = "a";
  ASSERT_TRUE(parts.exits(1));
  parts.suspects.start_due("");
  parts.restarter.respawn_due(now());
  ASSERT_TRUE(parts.exits(0));
  parts.suspects.start_due("");  // The spawn may land on "a".
  parts.respawned(1, "b");
  parts.suspects.start_due(/*occupied=*/"a");
  EXPECT_THAT(parts.calls(), testing::Not(testing::Contains("check a")));
  parts.suspects.start_due("");
  EXPECT_EQ(parts.calls(), TestParts::Calls{"check a"});
}

TEST(SuspectChecksTest, a_host_is_checked_again_only_after_the_run_has_advanced) {
  TestParts parts({.deep_check = {"true"}});
  ASSERT_TRUE(parts.exits(1));
  const auto suspect_again = [&] {
    parts.suspects.on_checked("b");
    parts.suspects.add("b");
    parts.suspects.start_due("");
    return parts.calls();
  };
  EXPECT_EQ(suspect_again(), TestParts::Calls{"check b"});
  EXPECT_EQ(suspect_again(), TestParts::Calls{});
  ++parts.run.step;
  EXPECT_EQ(suspect_again(), TestParts::Calls{"check b"});
}

TEST(SuspectChecksTest, a_planned_end_makes_no_suspect) {
  TestParts parts({.deep_check = {"true"}});
  parts.groups.tell(parts.groups[1], ReplicaLifecycle::Dismissed{"it moves", /*is_planned=*/true});
  ASSERT_TRUE(parts.exits(1));
  parts.suspects.start_due("");
  EXPECT_THAT(parts.calls(), testing::IsEmpty());
}

}  // namespace
}  // namespace teson::controller
