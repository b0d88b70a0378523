#include "teson/torchrun/lateness.h"

#include <chrono>

#include <fmt/format.h>
#include <gtest/gtest.h>

#include "teson/base/file.h"
#include "teson/base/test_folder.h"
#include "teson/job/run_folder.h"
#include "teson/job/summary.h"

namespace teson::torchrun {
namespace {

struct LatenessTest : testing::Test {
  static job::Config launch(const std::string& argument, const std::string& id) {
    const std::string text = fmt::format(
        "run.name = 'train'\nscript.torchrun = true\nscript.command = ['train.py', '{}']\n"
        "script.options = ['rdzv-id={}']\nbatch.lanes = 4096\ncheckpoint.interval = 'off'\n"
        "train.steps = {}\n",
        argument, id, job::steps_unknown);
    const auto config = job::parse_config(text, "the test");
    EXPECT_TRUE(config) << config.error().message;
    return config.value();
  }
  void end_run(const job::Config& config, const std::string& status) {
    job::Summary summary;
    summary.status = status;
    ASSERT_TRUE(write_file_atomic(paths.config(), job::to_toml(config)));
    ASSERT_TRUE(job::write_summary(summary, paths.summary()));
    std::filesystem::last_write_time(paths.summary(), ended += std::chrono::seconds(1));
  }
  bool is_late(const job::Config& config) const {
    return Lateness(config, paths.dir).has_missed_run(paths.dir);
  }

  const TestFolder folder;
  const job::RunPaths paths{folder.path()};
  std::filesystem::file_time_type ended = std::chrono::file_clock::now() - std::chrono::hours(1);
};

TEST_F(LatenessTest, an_earlier_run_counts_only_with_the_same_command_and_id) {
  EXPECT_FALSE(is_late(launch("--lr=1", "a")));
  end_run(launch("--lr=1", "a"), "completed");
  EXPECT_TRUE(is_late(launch("--lr=1", "a")));
  EXPECT_FALSE(is_late(launch("--lr=2", "a")));
  EXPECT_FALSE(is_late(launch("--lr=1", "b")));
  end_run(launch("--lr=1", "a"), "failed");
  EXPECT_FALSE(is_late(launch("--lr=1", "a")));
}

TEST_F(LatenessTest, a_script_that_was_edited_after_the_run_makes_a_new_job) {
  const auto script = folder.path() / "train.py";
  ASSERT_TRUE(write_file_atomic(script, "print(1)"));
  ASSERT_TRUE(
      write_file_atomic(paths.dir / "fingerprints.jsonl",
                        fmt::format(R"({{"input": "{}", "digest": "1"}})", script.string())));
  end_run(launch("--lr=1", "a"), "completed");
  std::filesystem::last_write_time(script, ended - std::chrono::minutes(1));
  EXPECT_TRUE(is_late(launch("--lr=1", "a")));
  std::filesystem::last_write_time(script, ended + std::chrono::minutes(1));
  EXPECT_FALSE(is_late(launch("--lr=1", "a")));
}

TEST_F(LatenessTest, a_run_that_completes_meanwhile_may_have_other_arguments) {
  const job::Config spare = launch("--part=2", "a");
  const Lateness in_new_folder(spare, paths.dir);
  end_run(launch("--part=0", "a"), "completed");
  EXPECT_TRUE(in_new_folder.has_missed_run(paths.dir));
  const Lateness in_used_folder(spare, paths.dir);
  EXPECT_FALSE(in_used_folder.has_missed_run(paths.dir));
  end_run(launch("--part=0", "a"), "completed");
  EXPECT_TRUE(in_used_folder.has_missed_run(paths.dir));
}

}  // namespace
}  // namespace teson::torchrun
