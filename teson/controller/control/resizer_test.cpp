#include "teson/controller/control/resizer.h"

#include "teson/controller/control/parts_fixture.h"

namespace teson::controller {
namespace {

TEST(ResizerTest, scaling_up_fills_the_spares_and_is_saved) {
  TestParts parts({.spares = 1});
  ASSERT_TRUE(parts.resizer.accept({.what = SizeRequest::What::scale, .replicas = 4}));
  EXPECT_TRUE(parts.resizer.steer());
  EXPECT_FALSE(parts.resizer.steer());
  parts.restarter.respawn_due(now());
  EXPECT_EQ(parts.calls(), TestParts::Calls{"respawn 2"});
  EXPECT_EQ(parts.resizer.size().waiting, 1);
  Parts later{parts.run};
  later.resizer.restore_size({});
  EXPECT_EQ(later.scaling.replicas(), 4);
}

TEST(ResizerTest, a_drained_replica_leaves_once_its_successor_trains) {
  TestParts parts({.spares = 1});
  ASSERT_TRUE(parts.resizer.accept({.what = SizeRequest::What::drain, .host = "a"}));
  EXPECT_EQ(parts.workers.cordoned, TestParts::Names{"a"});
  parts.resizer.steer();
  parts.restarter.respawn_due(now());
  parts.respawned(2, "c");
  parts.resizer.steer();
  EXPECT_EQ(parts.calls(), (TestParts::Calls{"respawn 2", "start 2 beside others"}));
  parts.enter(2);
  parts.resizer.steer();
  parts.resizer.steer();
  EXPECT_EQ(parts.calls(), TestParts::Calls{"leave 0"});
}

TEST(ResizerTest, a_successor_that_cannot_start_cancels_the_drain) {
  TestParts parts({.spares = 1, .health = hosts::HealthMode::observe});
  ASSERT_TRUE(parts.resizer.accept({.what = SizeRequest::What::drain, .host = "a"}));
  parts.resizer.steer();
  parts.restarter.respawn_due(now());
  parts.respawned(2, "c");
  EXPECT_FALSE(parts.fails_to_start(2));
  EXPECT_FALSE(parts.stops.is_stopping());
  EXPECT_TRUE(parts.groups[2].life.is_vacant());
  EXPECT_EQ(parts.workers.cordoned, TestParts::Names{});
}

TEST(ResizerTest, nothing_changes_during_a_rollback_or_a_stop) {
  TestParts parts({.spares = 1});
  parts.audits.on_states_differ({.incarnation = 1});
  ASSERT_TRUE(parts.resizer.accept({.what = SizeRequest::What::scale, .replicas = 3}));
  EXPECT_FALSE(parts.resizer.steer());
  parts.stops.on_signal(SIGINT);
  EXPECT_FALSE(parts.resizer.accept({.what = SizeRequest::What::scale, .replicas = 1}));
}

}  // namespace

}  // namespace teson::controller
