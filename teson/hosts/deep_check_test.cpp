#include "teson/hosts/deep_check.h"

#include <filesystem>
#include <string>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/file.h"

namespace teson::hosts {
namespace {

using CheckVerdict = DeepCheckResult::Verdict;

std::string log_named_in(const std::string& text) {
  const std::size_t begin = text.find('\'') + 1;
  return text.substr(begin, text.find('\'', begin) - begin);
}

TEST(DeepCheckTest, the_exit_status_gives_the_verdict) {
  EXPECT_EQ(run_deep_check({"echo FAIL; cat"}, {}).verdict, CheckVerdict::passed);
  EXPECT_EQ(run_deep_check({"exit 226"}, {}).verdict, CheckVerdict::failed);
  EXPECT_EQ(run_deep_check({"kill -KILL $$"}, {}).verdict, CheckVerdict::failed);
  EXPECT_EQ(run_deep_check({"exit 143"}, {}).verdict, CheckVerdict::unknown);
  EXPECT_EQ(run_deep_check({"/no/such/program"}, {}).verdict, CheckVerdict::unknown);
}

// The statuses are those of dcgmi: 256 minus a dcgmReturn_t.
TEST(DeepCheckTest, only_a_failed_test_of_dcgmi_blames_the_host) {
  EXPECT_EQ(run_deep_check({"exit 205"}, {}).verdict, CheckVerdict::failed);
  for (const char* without_result : {"exit 203", "exit 215", "exit 217", "exit 235"})
    EXPECT_EQ(run_deep_check({without_result}, {}).verdict, CheckVerdict::unknown);
}

TEST(DeepCheckTest, a_failure_has_its_lines_without_control_characters) {
  EXPECT_EQ(run_deep_check({R"(printf 'a\n\nGPU\033[2J 3\n' >&2; exit 1)"}, {}).text,
            "exit status 1; its output: a // GPU [2J 3");
}

TEST(DeepCheckTest, a_failed_row_is_shown_among_many_passes_and_all_rows_are_kept) {
  const auto result = run_deep_check(
      {"echo '| memory | GPU3: Fail |'; seq -f '| pcie | GPU%g: Pass |' 0 99; exit 226"}, {});
  EXPECT_THAT(result.text, testing::EndsWith("on that host: | memory | GPU3: Fail |"));
  const std::string log = log_named_in(result.text);
  EXPECT_THAT(read_file(log).value(), testing::HasSubstr("Fail |\n| pcie | GPU0: Pass |\n"));
  std::filesystem::remove(log);
}

// As dcgmi does, the stand-in needs a moment to abort its daemon's test, and then exits with 203.
TEST(DeepCheckTest, a_check_that_is_too_slow_may_abort_its_test) {
  const std::string dcgmi = "trap 'sleep 0.3; echo aborted; exit 203' TERM; sleep 100000 & wait";
  const auto result = run_deep_check({.command = "(" + dcgmi + "); true", .timeout_s = 2}, {});
  EXPECT_EQ(result.verdict, CheckVerdict::unknown);
  EXPECT_THAT(result.text, testing::EndsWith("aborted"));
}

TEST(DeepCheckTest, a_check_that_never_ends_gives_no_verdict) {
  const auto result = run_deep_check({.command = "yes", .timeout_s = 1}, {});
  EXPECT_EQ(result.verdict, CheckVerdict::unknown);
  EXPECT_THAT(result.text, testing::StartsWith("it has not ended within 1 s"));
  std::filesystem::remove(log_named_in(result.text));
}

TEST(DeepCheckTest, neither_a_stop_nor_a_background_process_is_waited_for) {
  EXPECT_EQ(run_deep_check({"sleep 100000 &"}, {}).verdict, CheckVerdict::passed);
  std::stop_source stop;
  stop.request_stop();
  EXPECT_EQ(run_deep_check({"sleep 100000"}, stop.get_token()).verdict, CheckVerdict::unknown);
}

}  // namespace
}  // namespace teson::hosts
