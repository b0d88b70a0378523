#include "teson/train/gpu/call_thread.h"

#include <atomic>
#include <chrono>
#include <memory>
#include <thread>

#include <gtest/gtest.h>

#include "teson/base/thread.h"

namespace teson::train {
namespace {

constexpr std::chrono::hours call_hang{1};

TEST(CallThread, makes_all_calls_on_one_other_thread) {
  CallThread thread;
  std::thread::id first;
  thread.start([&] {
    first = std::this_thread::get_id();
    return 7;
  });
  EXPECT_EQ(thread.wait_for(call_hang), 7);
  EXPECT_NE(first, std::this_thread::get_id());
  thread.start([&] { return first == std::this_thread::get_id() ? 1 : 0; });
  EXPECT_EQ(thread.wait_for(call_hang), 1);
}

TEST(CallThread, an_abandoned_call_outlives_its_owner_and_is_cleaned_up_when_it_returns) {
  struct Library {
    Latch may_return;
    std::atomic<bool> has_returned = false;
    std::atomic<bool> is_cleaned_up_too_early = false;
    Latch cleaned_up;
  };
  const auto library = std::make_shared<Library>();
  {
    CallThread thread;
    thread.start([library] {
      library->may_return.wait();
      library->has_returned = true;
      return 0;
    });
    EXPECT_EQ(thread.wait_for(std::chrono::milliseconds(1)), std::nullopt);
    thread.abandon([library] {
      library->is_cleaned_up_too_early = !library->has_returned;
      library->cleaned_up.set();
    });
  }
  library->may_return.set();
  library->cleaned_up.wait();
  EXPECT_FALSE(library->is_cleaned_up_too_early);
}

}  // namespace
}  // namespace teson::train
