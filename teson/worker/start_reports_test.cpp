#include "teson/worker/start_reports.h"

#include <csignal>
#include <ctime>
#include <string>

#include <fmt/format.h>
#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

#include "teson/base/thread.h"
#include "teson/sim/run_apart.h"
#include "teson/sim/scheduler.h"
#include "teson/worker/stack.h"

namespace teson::worker {
namespace {

using namespace std::chrono_literals;

TEST(StartReports, count_what_other_threads_do_and_no_waiting) {
  const Duration before = time_of_other_threads();
  Latch done;
  Thread waits("waits", [&] { done.wait(); });
  Thread works("works", [] {
    // That of the whole process, in which nobody else works.
    const std::clock_t began = std::clock();
    while (std::clock() < began + CLOCKS_PER_SEC / 10) {
    }
  });
  works.join();
  const Duration after = time_of_other_threads();
  EXPECT_GE(after - before, 90ms);
  sleep_for(100ms);
  EXPECT_LT(time_of_other_threads() - after, 10ms);
  done.set();
  waits.join();
}

TEST(StartReports, taking_a_stack_is_no_work) {
  const Duration before = time_of_other_threads();
  Latch taken;
  Latch done;
  Thread asks("asks", [&] {
    EXPECT_NE(main_thread_stack(), "");
    taken.set();
    done.wait();
  });
  taken.wait();
  EXPECT_LT(time_of_other_threads() - before, 1ms);
  done.set();
  asks.join();
}

/// How often it was told: at the beginning, after 9 s without work, after 10 s in which some was
/// done once, and 10 s after the end.
std::string told() {
  sim::Scheduler scheduler(1);
  std::string text;
  const auto run = [&] {
    net::Loop loop;
    Duration work = 1h;
    int count = 0;
    {
      const StartReports reports(loop, [&] { return work; }, [&] { ++count; });
      text += fmt::format("{}", count);
      sleep_for(9s);
      text += fmt::format(" {}", count);
      work += 5ms;
      sleep_for(10s);
      text += fmt::format(" {}", count);
    }
    work += 5ms;
    sleep_for(10s);
    text += fmt::format(" {}", count);
  };
  return scheduler.run(run, 1h).value_or(text);
}

// A compiler works for the rank that waits for it.
std::string told_with_child() {
  const pid_t child = ::fork();
  if (child == 0) {
    ::pause();
    ::_exit(0);
  }
  std::string text = told();
  ::kill(child, SIGKILL);
  ::waitpid(child, nullptr, 0);
  return text;
}

TEST(StartReports, tell_of_the_beginning_and_then_of_work_alone) {
  EXPECT_EQ(sim::run_apart(told, 30s).value(), "1 1 2 2");
  EXPECT_EQ(sim::run_apart(told_with_child, 30s).value(), "1 5 10 10");
}

}  // namespace
}  // namespace teson::worker
