#include "teson/hosts/event_queue.h"

#include <vector>

#include <gtest/gtest.h>

namespace teson::hosts {
namespace {

TEST(EventQueueTest, runs_in_order_what_was_posted_since_it_was_cleared) {
  EventQueue queue;
  std::vector<int> seen;
  const auto post = queue.relay([&seen](int number) { seen.push_back(number); });
  post(1);
  queue.clear();
  post(2);
  post(3);
  EXPECT_TRUE(seen.empty());
  queue.run_until(now());
  EXPECT_EQ(seen, (std::vector{2, 3}));
}

}  // namespace
}  // namespace teson::hosts
