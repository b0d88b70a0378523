#include "teson/base/storage_thread.h"

#include <vector>

#include <gtest/gtest.h>

namespace teson {
namespace {

TEST(StorageThread, callers_outlast_a_stall_and_their_tasks_run_in_order_after_it) {
  std::vector<int> done;
  Latch thaw;
  {
    StorageThread storage;
    EXPECT_EQ(storage.call([] { return 7; }, std::nullopt), 7);
    storage.post([&] { thaw.wait(); });
    for (int task = 0; task < 4; ++task) {
      EXPECT_FALSE(storage.is_full());
      EXPECT_FALSE(storage.call([&done, task] { return done.emplace_back(task); },
                                StorageThread::usual_patience, 16 << 20));
    }
    EXPECT_TRUE(storage.is_full());
    EXPECT_GE(storage.busy_time(), StorageThread::usual_patience);
    thaw.set();
    EXPECT_TRUE(storage.wait(std::nullopt));
    EXPECT_FALSE(storage.is_full());
    EXPECT_EQ(storage.busy_time(), Duration::zero());
    storage.post([&] { done.push_back(4); });
  }
  EXPECT_EQ(done, (std::vector{0, 1, 2, 3, 4}));
}

}  // namespace
}  // namespace teson
