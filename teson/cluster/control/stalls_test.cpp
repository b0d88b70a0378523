#include "teson/cluster/control/stalls.h"

#include "teson/cluster/control/deadlock.h"
#include "teson/cluster/control/parts_fixture.h"

namespace teson::cluster {
namespace {

TEST(StallsTest, a_stalled_replica_is_asked_for_its_stack_and_is_ended_only_for_a_stop) {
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

TEST(StallsTest, only_waits_for_locks_and_timers_with_a_worker_in_a_pass_are_a_deadlock) {
  const std::string forward = "File \"/lib/torch/nn/modules/module.py\", line 9 in _call_impl\n";
  const std::string queue = "File \"/lib/python3.11/queue.py\", line 171 in get\n";
  const std::string script = "File \"train.py\", line 40 in <module>\n";
  const std::string lock = "native:\nkernel: __futex_wait\n";
  const std::string old_lock = "native:\nkernel: futex_wait_queue\n";
  const std::string timer = "native:\nkernel: hrtimer_nanosleep\n";
  const std::string socket = "native:\nkernel: wait_woken\n";
  EXPECT_TRUE(is_deadlock({{0, forward + lock}}));
  EXPECT_TRUE(is_deadlock({{0, forward + timer}, {1, script + old_lock}}));
  EXPECT_FALSE(is_deadlock({{0, script + lock}}));
  EXPECT_FALSE(is_deadlock({{0, forward + "native:\n"}})) << "the kernel does not tell";
  EXPECT_FALSE(is_deadlock({{0, forward + lock}, {1, forward + socket}}));
  EXPECT_FALSE(is_deadlock({{0, forward + lock}, {1, queue + forward + lock}}));
  EXPECT_FALSE(is_deadlock({{0, forward + lock}, {1, script + timer}}));
}

}  // namespace
}  // namespace teson::cluster
