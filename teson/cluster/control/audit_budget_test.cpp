#include "teson/cluster/control/audit_budget.h"

#include <gtest/gtest.h>

#include "teson/base/test_clock.h"

namespace teson::cluster {
namespace {

using namespace std::chrono_literals;

class AuditBudgetTest : public testing::Test {
 protected:
  using Answer = AuditBudget::Answer;

  Answer tie(const std::set<std::string>& hosts = {"a", "b"}) {
    return budget.failed({.kind = AuditVerdict::Kind::undecided, .hosts = hosts});
  }
  Answer faulty(const std::string& host) {
    return budget.failed({.kind = AuditVerdict::Kind::faulty, .hosts = {host}});
  }
  void tie_three_times() {
    for (int i = 0; i < 3; ++i)
      ASSERT_EQ(tie(), Answer::roll_back);
  }

  TestClock clock;
  AuditBudget budget;
};

TEST_F(AuditBudgetTest, the_fourth_failed_audit_in_a_day_ends_the_run) {
  EXPECT_EQ(faulty("a"), Answer::roll_back);
  clock.advance(25h);
  for (const char* host : {"b", "c", "d"})
    EXPECT_EQ(faulty(host), Answer::roll_back);
  EXPECT_EQ(faulty("e"), Answer::give_up);
  EXPECT_EQ(budget.failures(), 4U);
}

TEST_F(AuditBudgetTest, a_spare_that_arrives_late_still_breaks_a_tie) {
  tie_three_times();
  EXPECT_EQ(tie(), Answer::wait_for_spare);
  clock.advance(9s);
  EXPECT_EQ(budget.look_for_spare(0, true), Answer::wait_for_spare);
  EXPECT_EQ(budget.look_for_spare(1, true), Answer::roll_back);
  EXPECT_FALSE(budget.waits_for_spare());
  EXPECT_EQ(faulty("a"), Answer::roll_back);
  EXPECT_EQ(faulty("b"), Answer::give_up);
}

TEST_F(AuditBudgetTest, a_tie_ends_the_run_if_no_spare_comes) {
  tie_three_times();
  tie();
  EXPECT_EQ(budget.look_for_spare(0, false), Answer::give_up);
  tie();
  clock.advance(10s);
  EXPECT_EQ(budget.look_for_spare(0, true), Answer::give_up);
}

TEST_F(AuditBudgetTest, spares_do_not_keep_a_nondeterministic_job_going) {
  tie_three_times();
  EXPECT_EQ(tie({"c", "d"}), Answer::give_up);
  for (int i = 0; i < 2; ++i)
    EXPECT_EQ(tie({"c", "d"}), Answer::wait_for_spare);
  EXPECT_EQ(tie({"c", "d"}), Answer::give_up);
}

}  // namespace
}  // namespace teson::cluster
