#include "teson/job/record_totals.h"

#include <algorithm>
#include <fstream>
#include <set>

#include <gtest/gtest.h>

#include "teson/base/random.h"
#include "teson/base/test_folder.h"

namespace teson::job {
namespace {

// Four lanes of eight samples. The loss is the step's number, and every tenth step is skipped.
void append_steps(const RunPaths& paths, std::int64_t first, std::int64_t last) {
  auto metrics = RecordWriter::open(paths.metrics()).value();
  auto ledger = RecordWriter::open(paths.ledger()).value();
  for (std::int64_t step = first; step <= last; ++step) {
    ASSERT_TRUE(metrics.write(
        StepRecord{.step = step, .loss = static_cast<double>(step), .skipped = step % 10 == 0}));
    ASSERT_TRUE(ledger.write(LedgerLine{step, 1, {{0, 0, 8}, {1, 0, 8}, {2, 0, 8}, {3, 0, 8}}}));
  }
}

Summary sum_up_session(const RunPaths& paths, std::int64_t steps) {
  RecordTotals totals(paths, Config());
  EXPECT_TRUE(totals.update());
  Summary summary{.steps = steps};
  summary.samples_used = totals.sum_up(summary).samples_used;
  return summary;
}

TEST(RecordTotals, a_later_session_reads_only_new_lines) {
  const TestFolder folder;
  const RunPaths paths{folder.path()};
  append_steps(paths, 1, 3000);
  EXPECT_EQ(sum_up_session(paths, 3000).samples_used, 3000 * 32);
  std::fstream(paths.ledger(), std::ios::in | std::ios::out) << "no longer a record";
  append_steps(paths, 2901, 2951);  // after a rollback
  const Summary summary = sum_up_session(paths, 2951);
  EXPECT_EQ(summary.samples_used, 2951 * 32);
  EXPECT_EQ(summary.steps_skipped, 295);
  EXPECT_EQ(summary.loss_first, 1);
  EXPECT_EQ(summary.loss_last, 2951);
}

TEST(RecordTotals, rewritten_records_and_a_damaged_cache_are_read_again) {
  const TestFolder folder;
  const RunPaths paths{folder.path()};
  append_steps(paths, 1, 3000);
  sum_up_session(paths, 3000);
  std::filesystem::remove(paths.ledger());
  append_steps(paths, 101, 3200);
  EXPECT_EQ(sum_up_session(paths, 3200).samples_used, 3100 * 32);
  std::fstream(paths.dir / "record_totals", std::ios::in | std::ios::out).seekp(50) << "damage";
  EXPECT_EQ(sum_up_session(paths, 3200).samples_used, 3100 * 32);
}

TEST(StepRanges, agree_with_a_set) {
  CounterRandom random({1});
  StepRanges ranges;
  std::set<std::int64_t> steps;
  for (int change = 0; change < 2000; ++change) {
    const auto step = static_cast<std::int64_t>(1 + random.below(12));
    const bool is_member = random.below(2) == 0;
    set_step(ranges, step, is_member);
    is_member ? (void)steps.insert(step) : (void)steps.erase(step);
    for (std::int64_t last = 0; last <= 12; ++last)
      ASSERT_EQ(count_steps(ranges, last), std::distance(steps.begin(), steps.upper_bound(last)));
    ASSERT_EQ(std::ssize(ranges),
              std::ranges::count_if(steps, [&](auto one) { return !steps.contains(one - 1); }));
  }
}

}  // namespace
}  // namespace teson::job
