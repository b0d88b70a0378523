#include <string>

#include <gtest/gtest.h>
#include <sys/stat.h>

#include "teson/actor/log_relay.h"
#include "teson/base/file.h"
#include "teson/base/test_folder.h"
#include "teson/hosts/programs.h"

namespace teson::controller {
namespace {

TEST(RelayedCommand, its_log_is_whole_and_its_spool_stays_small) {
  const TestFolder folder;
  folder.write("log", "before\n");
  {
    actor::LogRelay relay;
    const auto spool = relay.spool_for(folder.path() / "log");
    ASSERT_TRUE(hosts::run_child({"sh", "-c", "head -c 9000000 /dev/zero >>$0", spool}));
    relay.flush();
    struct stat status{};
    ASSERT_EQ(::stat(spool.c_str(), &status), 0);
    EXPECT_LT(status.st_blocks * 512, 3 << 20);
    ASSERT_TRUE(hosts::run_child({"sh", "-c", "echo truncated >$0", spool}));
  }
  EXPECT_TRUE(read_file(folder.path() / "log") ==
              "before\n" + std::string(9'000'000, '\0') + "truncated\n");
}

}  // namespace
}  // namespace teson::controller
