#include "teson/torchrun/group_audit.h"

#include <gtest/gtest.h>

namespace teson::torchrun {
namespace {

TEST(GroupAudit, compares_only_the_same_rank_in_the_same_commit) {
  GroupAudit audit;
  EXPECT_FALSE(audit.add({.quorum = 1, .step = 5, .replica = 0, .rank = 0, .weights = 10}));
  EXPECT_FALSE(audit.add({.quorum = 1, .step = 5, .replica = 1, .rank = 1, .weights = 11}));
  EXPECT_FALSE(audit.add({.quorum = 2, .step = 5, .replica = 1, .rank = 0, .weights = 12}));
  EXPECT_FALSE(audit.has_compared());
  EXPECT_FALSE(audit.add({.quorum = 1, .step = 5, .replica = 0, .rank = 1, .weights = 11}));
  EXPECT_TRUE(audit.has_compared());
  EXPECT_FALSE(audit.latest_difference());
}

TEST(GroupAudit, tells_of_a_lasting_difference_once_and_forgets_one_that_has_healed) {
  GroupAudit audit;
  const auto commit = [&](int step, std::uint64_t third_weights) {
    EXPECT_FALSE(audit.add({.step = step, .replica = 1, .weights = 7}));
    EXPECT_FALSE(audit.add({.step = step, .replica = 2, .weights = 7}));
    return audit.add({.step = step, .replica = 0, .weights = third_weights});
  };
  EXPECT_EQ(commit(1, 8), "at step 1, the weights of groups 0 and 1 differ on rank 0");
  for (int step = 2; step <= 1000; ++step)
    EXPECT_FALSE(commit(step, 8));
  EXPECT_FALSE(audit.add({.step = 1001, .weights = 9}));
  EXPECT_EQ(audit.latest_difference(),
            "at step 1000, the weights of groups 0 and 1 differ on rank 0");
  EXPECT_FALSE(commit(1002, 7));
  EXPECT_FALSE(audit.latest_difference());
}

}  // namespace
}  // namespace teson::torchrun
