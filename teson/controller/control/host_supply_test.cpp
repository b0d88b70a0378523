#include "teson/controller/control/host_supply.h"

#include "teson/controller/control/parts_fixture.h"

namespace teson::controller {
namespace {

using namespace std::chrono_literals;

// The replica dies, and its next life cannot start on the same host.
void strand(TestParts& parts, int replica) {
  parts.restart(replica, parts.workers.host(replica, 0));
  ASSERT_TRUE(parts.fails_to_start(replica));
}

TEST(HostSupplyTest, a_stranded_replica_restarts_as_soon_as_a_host_joins) {
  TestParts parts;
  strand(parts, 1);
  EXPECT_EQ(BadHosts(parts.paths).names(), TestParts::Names{"b"});
  parts.supply.tick();
  EXPECT_FALSE(parts.restarter.any_is_due(now() + 29s));
  parts.workers.joined.emplace_back("c");
  parts.clock.advance(1s);
  parts.supply.tick();
  EXPECT_TRUE(parts.restarter.any_is_due(now()));
}

TEST(HostSupplyTest, a_job_goes_on_with_the_replicas_that_fit_and_fails_if_none_does) {
  for (const int spares : {0, 1}) {
    TestParts parts({.spares = spares});
    strand(parts, 0);
    strand(parts, 1);
    parts.supply.tick();
    EXPECT_EQ(parts.restarter.any_is_due(now()), spares == 1);
    ASSERT_EQ(parts.stops.has_ended(), spares == 0);
    if (spares == 1) continue;
    EXPECT_EQ(parts.stops.outcome().reason, "0 of 2 nodes are healthy; replica 1: no GPU");
  }
}

TEST(HostSupplyTest, a_rejection_that_arrives_after_the_job_was_blamed_is_not_remembered) {
  TestParts parts({.spares = 0});
  strand(parts, 0);
  strand(parts, 1);
  parts.supply.tick();
  ASSERT_TRUE(parts.stops.has_ended());
  parts.supply.on_rejected("c", "expected 2 GPUs, found 1");
  EXPECT_FALSE(BadHosts(parts.paths).names().contains("c"));
}

TEST(HostSupplyTest, a_host_that_an_earlier_session_remembered_is_tried_before_the_job_fails) {
  TestParts parts({.replicas = 1, .spares = 1});
  ASSERT_TRUE(parts.cordon.remembered().add("b", 0, "its workers ended"));
  parts.cordon.recall();
  strand(parts, 0);
  parts.supply.tick();
  ASSERT_FALSE(parts.stops.has_ended());
  parts.clock.advance(30s);
  parts.restarter.respawn_due(now());
  parts.respawned(0, "b");
  ASSERT_TRUE(parts.fails_to_start(0));
  parts.supply.tick();
  ASSERT_TRUE(parts.stops.has_ended());
  EXPECT_EQ(parts.stops.outcome().reason, "0 of 1 nodes are healthy; replica 0: no GPU");
}

TEST(HostSupplyTest, without_a_spare_a_slurm_job_checkpoints_and_requeues) {
  TestParts parts({.has_scheduler = true});
  strand(parts, 1);
  parts.calls();
  parts.supply.tick();
  EXPECT_EQ(parts.calls(), TestParts::Calls{"stop"});
  EXPECT_TRUE(parts.stops.wants_requeue());
}

TEST(HostSupplyTest, a_new_job_is_tried_on_a_spare_before_it_is_blamed) {
  TestParts parts({.replicas = 1, .spares = 1, .has_started = false});
  ASSERT_TRUE(parts.fails_to_start(0));
  parts.supply.tick();
  EXPECT_EQ(parts.workers.avoided, TestParts::Names{"a"});
  parts.restarter.respawn_due(now());
  parts.respawned(0, "b");
  ASSERT_TRUE(parts.fails_to_start(0));
  parts.clock.advance(1s);
  parts.supply.tick();
  ASSERT_TRUE(parts.stops.has_ended());
  EXPECT_TRUE(parts.stops.outcome().users_mistake);
  EXPECT_EQ(BadHosts(parts.paths).names(), TestParts::Names{});
}

}  // namespace

}  // namespace teson::controller
