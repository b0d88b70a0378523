#include "teson/cuda/claims.h"

#include <map>
#include <string>

#include <fmt/format.h>
#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

namespace teson::cuda {
namespace {

TEST(Claims, processes_are_spread_evenly_and_leave_their_place_when_they_end) {
  const std::string kind = fmt::format("test-{}", ::getpid());
  std::map<int, int> taken;
  for (int i = 0; i < 7; ++i)
    ++taken[take_least_used(kind, 3)];
  EXPECT_EQ(taken, (std::map<int, int>{{0, 3}, {1, 2}, {2, 2}}));
  for (int i = 0; i < 2; ++i) {
    const pid_t child = ::fork();
    if (child == 0) ::_exit(take_least_used(kind, 3));
    int status = 0;
    ASSERT_EQ(::waitpid(child, &status, 0), child);
    EXPECT_EQ(WEXITSTATUS(status), 1);
  }
}

}  // namespace
}  // namespace teson::cuda
