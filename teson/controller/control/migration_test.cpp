#include "teson/controller/control/migration.h"

#include "teson/controller/control/parts_fixture.h"

namespace teson::controller {
namespace {

using namespace std::chrono_literals;

TEST(MigrationTest, a_replica_trains_on_until_its_successor_is_ready) {
  TestParts parts({.spares = 1});
  parts.cordon.on_unhealthy("b", "its disk fails");
  parts.migration.tick();
  parts.respawned(1, "c");
  parts.migration.tick();
  EXPECT_EQ(parts.calls(), (TestParts::Calls{"move 1", "start 1 beside others"}));
  EXPECT_TRUE(parts.groups.any_trains(&parts.groups[0]));

  quorum::Event hello;
  hello.kind = quorum::EventKind::hello;
  hello.id.instance = parts.groups[1].instance;
  EXPECT_TRUE(parts.migration.on_quorum_event(hello));
  EXPECT_EQ(parts.calls(), TestParts::Calls{"kill the old 1"});
  EXPECT_EQ(parts.migration.on_predecessor_exit(parts.groups[1], {}), "it has moved");
  const auto events = job::read_event_records(parts.paths.events()).value();
  EXPECT_EQ(std::ranges::count(events, job::EventKind::failure, &job::EventRecord::kind), 0);
}

TEST(MigrationTest, a_move_that_failed_is_tried_again_after_half_a_minute) {
  TestParts parts({.spares = 1});
  parts.cordon.on_unhealthy("b", "its disk fails");
  parts.migration.on_move_failed(parts.groups[1], {ErrorKind::disconnected, "no answer"});
  parts.clock.advance(29s);
  parts.migration.tick();
  EXPECT_EQ(parts.calls(), TestParts::Calls{});
  parts.clock.advance(1s);
  parts.migration.tick();
  EXPECT_EQ(parts.calls(), TestParts::Calls{"move 1"});
}

TEST(MigrationTest, the_only_replica_leaves_only_after_a_written_checkpoint) {
  TestParts parts({.replicas = 1, .spares = 1});
  parts.cordon.on_unhealthy("a", "its disk fails");
  for (const bool is_written : {false, true}) {
    parts.clock.advance(30s);
    parts.migration.tick();
    EXPECT_EQ(parts.calls(), TestParts::Calls{"checkpoint"});
    parts.migration.on_checkpoint(is_written);
    EXPECT_EQ(parts.workers.signals.contains(0), is_written);
  }
}

}  // namespace

}  // namespace teson::controller
