#include "teson/train/script/round_log.h"

#include <array>
#include <string>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/comm/group_fixture.h"

namespace teson::train {
namespace {

// The log of a worker that has computed rounds [first, end). A round's value is its number.
RoundLog log_of_rounds(std::uint64_t first, std::uint64_t end) {
  RoundLog log;
  log.reset(first);
  for (std::uint64_t round = first; round < end; ++round)
    log.add({round, share({std::to_string(round)})});
  return log;
}

Values replay_all(RoundLog& log) {
  Values values;
  for (; log.next() != nullptr; log.skip())
    values.push_back(log.next()->values->at(0));
  return values;
}

void reconcile_all(std::array<RoundLog, 3>& logs) {
  comm::test::TestGroup(3).run(1, [&](comm::Communicator& ranks) {
    EXPECT_TRUE(logs.at(static_cast<std::size_t>(ranks.rank()))
                    .reconcile(Group(), ranks, net::Cipher("a secret"), {}));
  });
}

TEST(RoundLogTest, each_worker_gets_the_rounds_that_it_has_missed) {
  std::array logs{log_of_rounds(0, 2), log_of_rounds(0, 0), log_of_rounds(0, 3)};
  reconcile_all(logs);
  EXPECT_THAT(replay_all(logs[0]), testing::ElementsAre("2"));
  EXPECT_THAT(replay_all(logs[1]), testing::ElementsAre("0", "1", "2"));
  EXPECT_THAT(replay_all(logs[2]), testing::IsEmpty());
  for (const RoundLog& log : logs)
    EXPECT_EQ(log.passed(), 3U);
}

TEST(RoundLogTest, a_worker_that_has_entered_at_a_boundary_gives_and_takes_later_rounds) {
  std::array logs{log_of_rounds(0, 2), log_of_rounds(2, 3), log_of_rounds(2, 2)};
  reconcile_all(logs);
  EXPECT_THAT(replay_all(logs[0]), testing::ElementsAre("2"));
  EXPECT_THAT(replay_all(logs[2]), testing::ElementsAre("2"));
}

TEST(RoundLogTest, rounds_that_are_not_replayed_yet_are_not_added_twice) {
  std::array logs{log_of_rounds(0, 0), log_of_rounds(0, 2), log_of_rounds(0, 2)};
  reconcile_all(logs);
  logs[1].add({2, share({"2"})});
  reconcile_all(logs);
  EXPECT_THAT(replay_all(logs[0]), testing::ElementsAre("0", "1", "2"));
}

}  // namespace
}  // namespace teson::train
