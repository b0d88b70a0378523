#include "teson/hosts/deep_check.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::cluster {
namespace {

using CheckVerdict = DeepCheckResult::Verdict;

TEST(DeepCheckTest, the_exit_status_gives_the_verdict) {
  EXPECT_EQ(run_deep_check({"echo FAIL; cat"}, {}).verdict, CheckVerdict::passed);
  EXPECT_EQ(run_deep_check({"exit 226"}, {}).verdict, CheckVerdict::failed);
  EXPECT_EQ(run_deep_check({"kill -KILL $$"}, {}).verdict, CheckVerdict::failed);
  EXPECT_EQ(run_deep_check({"exit 143"}, {}).verdict, CheckVerdict::unknown);
  EXPECT_EQ(run_deep_check({"/no/such/program"}, {}).verdict, CheckVerdict::unknown);
}

TEST(DeepCheckTest, a_failure_has_the_last_lines_without_control_characters) {
  const auto result = run_deep_check({R"(seq 100000; printf '\nGPU\033[2J 3\n' >&2; exit 1)"}, {});
  EXPECT_EQ(result.text,
            "exit status 1; its last lines: 99994 // 99995 // 99996 // 99997 // 99998 // 99999 // "
            "100000 // GPU [2J 3");
}

TEST(DeepCheckTest, a_check_that_never_ends_gives_no_verdict) {
  const auto result = run_deep_check({.command = "yes", .timeout_s = 1}, {});
  EXPECT_EQ(result.verdict, CheckVerdict::unknown);
  EXPECT_THAT(result.text, testing::StartsWith("it has not ended within 1 s"));
}

TEST(DeepCheckTest, neither_a_stop_nor_a_background_process_is_waited_for) {
  EXPECT_EQ(run_deep_check({"sleep 100000 &"}, {}).verdict, CheckVerdict::passed);
  std::stop_source stop;
  stop.request_stop();
  EXPECT_EQ(run_deep_check({"sleep 100000"}, stop.get_token()).verdict, CheckVerdict::unknown);
}

}  // namespace
}  // namespace teson::cluster
