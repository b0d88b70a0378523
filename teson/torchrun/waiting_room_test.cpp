#include "teson/torchrun/waiting_room.h"

#include <deque>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/test_clock.h"
#include "teson/base/test_folder.h"

namespace teson::torchrun {
namespace {

struct WaitingRoomTest : testing::Test {
  void enter(int launchers, int nodes_min) {
    for (int each = 0; each < launchers; ++each)
      waiting.push_back(&rooms.emplace_back(path, nodes_min));
  }
  // Returns how many launchers have claimed the run meanwhile. Those stop waiting.
  int wait(int seconds) {
    int claims = 0;
    for (int second = 0; second < seconds; ++second) {
      clock.advance(std::chrono::seconds(1));
      claims += static_cast<int>(std::erase_if(waiting, [](auto* room) { return room->wait(); }));
    }
    return claims;
  }

  const TestFolder folder;
  const std::filesystem::path path = folder.path() / "waiting";
  TestClock clock;
  std::deque<WaitingRoom> rooms;
  std::vector<WaitingRoom*> waiting;
};

TEST_F(WaitingRoomTest, one_launcher_begins_and_another_only_if_that_one_has_died) {
  enter(5, 3);
  EXPECT_EQ(wait(29), 0);
  EXPECT_FALSE(std::filesystem::exists(path));
  EXPECT_EQ(wait(20), 1);
  EXPECT_FALSE(WaitingRoom(path, 3).admits_first_node());
  EXPECT_EQ(wait(30), 1);
}

TEST_F(WaitingRoomTest, too_few_launchers_wait_for_node_0_and_dead_ones_do_not_count) {
  enter(2, 3);
  EXPECT_EQ(wait(100), 0);
  waiting.pop_back();
  enter(1, 3);
  EXPECT_EQ(wait(100), 0);
}

TEST_F(WaitingRoomTest, a_launcher_never_begins_alone) {
  enter(1, 1);
  EXPECT_EQ(wait(100), 0);
}

TEST_F(WaitingRoomTest, no_launcher_begins_while_node_0_does) {
  enter(2, 2);
  EXPECT_EQ(wait(31), 0);
  EXPECT_TRUE(WaitingRoom(path, 2).admits_first_node());
  EXPECT_EQ(wait(25), 0);
}

}  // namespace
}  // namespace teson::torchrun
