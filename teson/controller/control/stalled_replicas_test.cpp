#include "teson/controller/control/stalled_replicas.h"

#include "teson/controller/control/parts_fixture.h"

namespace teson::controller {
namespace {

TEST(StalledReplicasTest, a_stalled_replica_is_asked_for_its_stack_and_is_ended_only_for_a_stop) {
  TestParts parts({.is_script = true});
  const auto signal_after = [&](int seconds, std::size_t waiting) {
    quorum::Event event;
    event.cause = quorum::Cause::hang;
    event.id.instance = parts.groups[1].instance;
    event.at_ns = Duration(std::chrono::seconds(seconds)).count();
    event.members.resize(waiting);
    EXPECT_TRUE(parts.on_quorum_event(event));
    return std::exchange(parts.workers.signals[1], 0);
  };
  EXPECT_EQ(signal_after(29, 1), 0);
  EXPECT_EQ(signal_after(30, 1), SIGQUIT);
  EXPECT_EQ(signal_after(31, 1), 0);
  parts.stops.on_signal(SIGTERM);
  EXPECT_EQ(signal_after(4, 1), 0) << "half of the grace period is 5 s";
  EXPECT_EQ(signal_after(6, 0), 0) << "nobody could take over";
  EXPECT_EQ(signal_after(6, 1), SIGKILL);
  parts.stalls.on_saving();
  EXPECT_EQ(signal_after(6, 1), 0);
}

}  // namespace
}  // namespace teson::controller
