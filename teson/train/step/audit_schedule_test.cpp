#include "teson/train/step/audit_schedule.h"

#include <set>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

quorum::EpochRecord audited_epoch(int waves, int replicas, std::size_t present) {
  quorum::EpochRecord epoch;
  epoch.lanes_total = waves;
  epoch.replicas_expected = replicas;
  epoch.members.resize(present);
  return epoch;
}

TEST(AuditSchedule, one_wave_in_two_hundred_is_an_audit_by_default) {
  EXPECT_EQ(audit_interval(0.005, audited_epoch(8, 8, 8)), 200);
  EXPECT_EQ(audit_interval(0.005, audited_epoch(8, 2, 2)), 50);
  EXPECT_EQ(audit_interval(0.005, audited_epoch(8, 3, 3)), 67);  // three waves a step
  EXPECT_EQ(audit_interval(0.005, audited_epoch(2, 4, 4)), 200);
}

TEST(AuditSchedule, the_cost_holds_when_replicas_leave_or_join) {
  EXPECT_EQ(audit_interval(0.005, audited_epoch(8, 4, 2)), 100);
  EXPECT_EQ(audit_interval(0.005, audited_epoch(8, 2, 4)), 100);
}

TEST(AuditSchedule, extreme_costs_give_usable_intervals) {
  EXPECT_EQ(audit_interval(1, audited_epoch(64, 2, 2)), 1);
  EXPECT_GT(audit_interval(1e-300, audited_epoch(2, 2, 2)), 1'000'000'000'000);
}

TEST(AuditSchedule, every_wave_is_sampled_whatever_the_interval) {
  std::set<int> waves;
  for (std::int64_t step = 0; step < 20'000; step += 200)
    waves.insert(audited_wave(1, step, 4));
  EXPECT_EQ(waves, (std::set<int>{0, 1, 2, 3}));
}

}  // namespace
}  // namespace teson::train
