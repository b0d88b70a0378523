#include "teson/net/loop.h"

#include <atomic>
#include <chrono>
#include <future>
#include <thread>
#include <vector>

#include <gtest/gtest.h>
#include <sys/eventfd.h>

#include "teson/base/fd.h"

namespace teson::net {
namespace {

using namespace std::chrono_literals;

TEST(Loop, runs_posts_in_order_and_timers_after_their_delay) {
  Loop loop;
  std::vector<int> order;
  std::promise<void> done;
  const auto begin = std::chrono::steady_clock::now();
  Timer never;
  // On the loop's thread no timer can fire between these calls.
  loop.run([&] {
    never = loop.after(5ms, [&] { order.push_back(99); });
    never.cancel();
  });
  loop.post([&] { order.push_back(1); });
  loop.post([&] { order.push_back(2); });
  loop.run([] {});
  const Timer late = loop.after(20ms, [&] {
    order.push_back(3);
    done.set_value();
  });
  done.get_future().wait();
  EXPECT_GE(std::chrono::steady_clock::now() - begin, 20ms);
  EXPECT_EQ(order, (std::vector<int>{1, 2, 3}));
}

TEST(Loop, tells_when_a_descriptor_is_readable) {
  Loop loop;
  const Fd event(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK));
  std::promise<void> seen;
  Watch watch;
  loop.run([&] {
    watch = loop.watch(event.get());
    watch.when_readable([&] { seen.set_value(); });
  });
  auto future = seen.get_future();
  EXPECT_EQ(future.wait_for(10ms), std::future_status::timeout);
  const std::uint64_t one = 1;
  ASSERT_EQ(::write(event.get(), &one, sizeof(one)), 8);
  EXPECT_EQ(future.wait_for(10s), std::future_status::ready);
  loop.run([&] { watch.cancel(); });
}

TEST(Loop, lets_waiters_go_when_it_stops) {
  Loop loop;
  std::atomic<bool> go_on{true};
  std::atomic<int> ran{0};
  std::thread caller([&] {
    while (go_on)
      loop.run([&] { ++ran; });
  });
  while (ran < 100)
    std::this_thread::yield();
  loop.stop();
  const int then = ran;
  while (ran < then + 100)
    std::this_thread::yield();
  go_on = false;
  caller.join();
}

TEST(Loop, wakes_for_a_timer_that_comes_while_it_sleeps_without_any) {
  Loop loop;
  loop.run([] {});
  std::this_thread::sleep_for(20ms);
  std::promise<void> fired;
  const Timer timer = loop.after(0ms, [&] { fired.set_value(); });
  EXPECT_EQ(fired.get_future().wait_for(10s), std::future_status::ready);
}

TEST(Loop, says_nothing_of_a_paused_descriptor_until_it_is_resumed) {
  Loop loop;
  const Fd event(::eventfd(1, EFD_CLOEXEC | EFD_NONBLOCK));
  std::promise<void> seen;
  Watch watch;
  loop.run([&] {
    watch = loop.watch(event.get());
    watch.pause_reading();
    watch.when_readable([&] { seen.set_value(); });
  });
  auto future = seen.get_future();
  EXPECT_EQ(future.wait_for(20ms), std::future_status::timeout);
  watch.resume_reading();
  EXPECT_EQ(future.wait_for(10s), std::future_status::ready);
  loop.run([&] { watch.cancel(); });
}

TEST(Loop, a_watch_ended_by_another_that_was_ready_with_it_hears_nothing) {
  Loop loop;
  const Fd event(::eventfd(1, EFD_CLOEXEC | EFD_NONBLOCK));
  const Fd other(::eventfd(1, EFD_CLOEXEC | EFD_NONBLOCK));
  std::atomic<int> heard{0};
  std::vector<Watch> watches(2);
  loop.run([&] {
    watches[0] = loop.watch(event.get());
    watches[1] = loop.watch(other.get());
    for (Watch& watch : watches) {
      watch.when_readable([&] {
        ++heard;
        watches.clear();
      });
    }
  });
  for (int i = 0; i < 30'000 && heard == 0; ++i)
    std::this_thread::sleep_for(1ms);
  loop.run([] {});
  EXPECT_EQ(heard, 1);
}

}  // namespace
}  // namespace teson::net
