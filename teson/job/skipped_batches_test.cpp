#include "teson/job/skipped_batches.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::job {
namespace {

TEST(SkippedBatches, steps_get_the_batches_that_are_left) {
  const auto skipped = SkippedBatches::parse({"1", "4-6", "7", "10-11"}).value();
  std::vector<std::int64_t> batches;
  for (int step = 1; step <= 6; ++step)
    batches.push_back(skipped.batch_of(step));
  EXPECT_THAT(batches, testing::ElementsAre(2, 3, 8, 9, 12, 13));
  const auto other = SkippedBatches::parse({"1", "4-7"}).value();
  EXPECT_TRUE(skipped.agrees_until(4, other));
  EXPECT_FALSE(skipped.agrees_until(5, other));
  EXPECT_FALSE(other.agrees_until(5, skipped));
}

TEST(SkippedBatches, anything_but_ascending_ranges_is_refused) {
  for (const char* entry : {"", "0", "-3", "3-", "5-4", "1-2-3", "1,2", "99999999999999999999"})
    EXPECT_FALSE(SkippedBatches::parse({entry})) << entry;
  EXPECT_FALSE(SkippedBatches::parse({"1-5", "5-6"}));
}

}  // namespace
}  // namespace teson::job
