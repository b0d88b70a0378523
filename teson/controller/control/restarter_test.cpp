#include "teson/controller/control/restarter.h"

#include "teson/controller/control/parts_fixture.h"

namespace teson::controller {
namespace {

using namespace std::chrono_literals;

TEST(RestarterTest, a_dead_replica_gets_a_new_life_at_once) {
  TestParts parts;
  const std::uint64_t instance = parts.groups[1].instance;
  parts.restart(1, "b");
  EXPECT_EQ(parts.calls(), (TestParts::Calls{"respawn 1", "start 1 beside others"}));
  EXPECT_NE(parts.groups[1].instance, instance);
  EXPECT_EQ(parts.groups[1].life.phase(), ReplicaLifecycle::Phase::starting);
}

TEST(RestarterTest, a_replica_without_a_host_keeps_looking_for_one) {
  TestParts parts;
  ASSERT_TRUE(parts.exits(1));
  parts.restarter.on_not_respawned(parts.groups[1], {ErrorKind::disconnected, "no host has room"});
  EXPECT_EQ(parts.groups[1].life.next().stranded, Stranded::no_host);
  EXPECT_FALSE(parts.restarter.any_is_due(now()));
  EXPECT_TRUE(parts.restarter.any_is_due(now() + 1s));
  parts.restarter.on_not_respawned(parts.groups[1], {ErrorKind::failed, "no such program"});
  EXPECT_TRUE(parts.stops.is_failing());
}

TEST(RestarterTest, workers_that_were_being_spawned_when_a_rollback_began_never_start) {
  TestParts parts;
  ASSERT_TRUE(parts.exits(1));
  parts.restarter.respawn_due(now());
  parts.audits.on_states_differ({.incarnation = 1});
  parts.workers.signals.clear();
  parts.respawned(1, "b");
  EXPECT_EQ(parts.calls(), TestParts::Calls{"respawn 1"});
  EXPECT_EQ(parts.workers.signals[1], SIGKILL);
}

TEST(RestarterTest, a_script_goes_on_without_a_replacement_that_refuses_and_keeps_its_host) {
  TestParts parts({.is_script = true});
  parts.restart(1, "b");
  parts.calls();
  parts.groups.tell(parts.groups[1], ReplicaLifecycle::Progress{.has_joined = true});
  EXPECT_FALSE(parts.fails_to_start(1));
  EXPECT_FALSE(parts.resizer.steer());
  EXPECT_EQ(parts.calls(), TestParts::Calls{"checkpoint"});
  EXPECT_FALSE(parts.stops.has_ended());
  EXPECT_THAT(parts.workers.avoided, testing::IsEmpty());
}

TEST(RestarterTest, a_repeated_exception_ends_the_run_once_nobody_trains_and_its_step_is_saved) {
  TestParts parts({.replicas = 3, .is_script = true});
  const auto raises = [&](int replica) {
    parts.restarter.exceptions().add(replica, 1, "KeyError");
    return parts.exits(replica);
  };
  const auto checkpoint = parts.paths.checkpoints() / "inc-000001-step-000000000001";
  std::filesystem::create_directory(checkpoint);
  EXPECT_TRUE(raises(0));
  EXPECT_TRUE(raises(1));  // The third may get past it.
  std::filesystem::remove(checkpoint);
  EXPECT_TRUE(raises(2));
  parts.restarter.respawn_due(now());
  parts.respawned(0, "a");
  parts.enter(0);
  std::filesystem::create_directory(checkpoint);
  EXPECT_FALSE(raises(0));
  EXPECT_THAT(parts.stops.outcome().reason, testing::HasSubstr("resumes from step 1"));
}

TEST(RestarterTest, nobody_is_restarted_during_a_stop) {
  TestParts parts;
  parts.stops.on_signal(SIGINT);
  EXPECT_FALSE(parts.exits(0));
  EXPECT_FALSE(parts.stops.has_ended());
  EXPECT_FALSE(parts.exits(1));
  EXPECT_TRUE(parts.stops.has_ended());
}

}  // namespace

}  // namespace teson::controller
