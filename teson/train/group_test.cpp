#include "teson/train/group.h"

#include <string>
#include <thread>
#include <vector>

#include <gtest/gtest.h>

#include "teson/comm/group_fixture.h"

namespace teson::train {
namespace {

void on_three_ranks(const auto& work) {
  comm::test::TestGroup sockets(3);
  std::vector<std::jthread> ranks;
  for (auto& each : sockets.connect(1))
    ranks.emplace_back([&work, group = Group(std::move(each))] { work(group); });
}

// No two neighbouring bytes are equal, so a piece in the wrong place shows.
std::string text_of_rank(int rank, std::size_t size) {
  std::string text;
  for (std::size_t index = 0; index < size; ++index)
    text.push_back(static_cast<char>((index + static_cast<std::size_t>(rank)) % 251));
  return text;
}

TEST(GroupTest, texts_around_the_size_of_a_head_arrive_whole) {
  on_three_ranks([](const Group& group) {
    const auto rank = static_cast<std::size_t>(group.rank());
    for (std::size_t size = 2020; size < 2060; ++size) {
      const auto leaders = group.from_leader<std::string>(text_of_rank(group.rank(), size));
      EXPECT_EQ(leaders.value(), text_of_rank(0, size));
      const auto all = group.gather_agreed(text_of_rank(group.rank(), size - 2 * rank));
      const std::vector expected{text_of_rank(0, size), text_of_rank(1, size - 2),
                                 text_of_rank(2, size - 4)};
      EXPECT_EQ(all.value(), expected);
    }
  });
}

TEST(GroupTest, an_error_that_ends_a_rank_goes_before_one_that_ends_an_epoch) {
  on_three_ranks([](const Group& group) {
    const std::vector<Result<std::string>> results{"well", fail(ErrorKind::aborted, "fenced"),
                                                   fail(ErrorKind::invalid, "diverged")};
    const auto all = group.gather_agreed(results[static_cast<std::size_t>(group.rank())]);
    ASSERT_FALSE(all);
    EXPECT_EQ(all.error().kind, ErrorKind::invalid);
    EXPECT_EQ(all.error().message, "diverged");
  });
}

}  // namespace
}  // namespace teson::train
