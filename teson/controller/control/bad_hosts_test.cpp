#include "teson/controller/control/bad_hosts.h"

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/clock.h"
#include "teson/base/test_folder.h"

namespace teson::controller {
namespace {

using testing::ElementsAre;

TEST(BadHosts, outlast_a_session_unless_the_job_was_at_fault) {
  const TestFolder folder;
  BadHosts first({folder.path()});
  ASSERT_TRUE(first.add("n1", 20, "no GPU\nat all"));
  ASSERT_TRUE(first.add("n2", 30, "no GPU"));
  ASSERT_TRUE(first.add("n1", 30, "again"));
  BadHosts second({folder.path()});
  EXPECT_THAT(second.names(), ElementsAre("n1", "n2"));
  EXPECT_EQ(second.entries().at("n1").reason, "no GPU");
  EXPECT_EQ(second.suspects(30), 1);
  ASSERT_TRUE(second.acquit_suspects(30));
  EXPECT_THAT(BadHosts({folder.path()}).names(), ElementsAre("n1"));
}

TEST(BadHosts, are_forgotten_after_a_day) {
  const TestFolder folder;
  const std::int64_t today = wall_ns() / 1'000'000'000;
  folder.write("bad_hosts.tsv", fmt::format("old\t{}\t1\tx\ndamaged\nnew\t{}\t1\tx\n",
                                            today - 90'000, today - 80'000));
  EXPECT_THAT(BadHosts({folder.path()}).names(), ElementsAre("new"));
}

TEST(BadHosts, a_line_that_is_deleted_during_a_session_stays_deleted) {
  const TestFolder folder;
  BadHosts hosts({folder.path()});
  ASSERT_TRUE(hosts.add("repaired", 20, "no GPU"));
  folder.write("bad_hosts.tsv", "");
  ASSERT_TRUE(hosts.add("n2", 30, "no GPU"));
  EXPECT_THAT(BadHosts({folder.path()}).names(), ElementsAre("n2"));
}

}  // namespace
}  // namespace teson::controller
