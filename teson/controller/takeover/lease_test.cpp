#include "teson/controller/takeover/lease.h"

#include <gtest/gtest.h>

#include "teson/base/file.h"
#include "teson/base/test_folder.h"
#include "teson/controller/takeover/succession.h"
#include "teson/job/records.h"

namespace teson::controller {
namespace {

TEST(Takeover, a_lease_that_was_left_long_ago_has_no_holder) {
  const TestFolder folder;
  const auto file = Lease::create({folder.path()}, "").value();
  LeaseWatch watch({folder.path()});
  watch.look();
  EXPECT_FALSE(watch.has_seen_holder());
  EXPECT_FALSE(watch.claim());
  {
    const Lease lease(file);
    while (!watch.has_seen_holder())
      watch.look();
  }
  EXPECT_TRUE(std::filesystem::is_empty(file.parent_path()));
}

TEST(Takeover, the_fence_takes_the_locks_and_the_records_from_a_living_holder) {
  const TestFolder folder;
  job::Config config = job::parse_config("", "job").value();
  config.run.dir = folder.path() / "run";
  const auto frozen = job::RunFolder::open(config.run.dir, config).value();
  auto metrics = job::RecordWriter::open(frozen.paths().metrics()).value();
  ASSERT_TRUE(metrics.write_line("before"));
  EXPECT_FALSE(job::RunFolder::open(config.run.dir, config));

  ASSERT_TRUE(fence_predecessor(config));
  const auto successor = job::RunFolder::open(config.run.dir, config);
  ASSERT_TRUE(successor) << successor.error().message;
  EXPECT_FALSE(job::RunFolder::open(config.run.dir, config));
  ASSERT_TRUE(metrics.write_line("after"));
  EXPECT_EQ(read_file(frozen.paths().metrics()), "before\n");
}

}  // namespace
}  // namespace teson::controller
