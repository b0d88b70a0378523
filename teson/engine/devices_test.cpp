#include "teson/engine/devices.h"

#include <map>
#include <string>

#include <c10/util/Exception.h>
#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

#include "teson/engine/torch_error.h"

namespace teson::engine {
namespace {

TEST(Devices, processes_are_spread_evenly_and_leave_their_place_when_they_end) {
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

TEST(Devices, a_full_memory_is_told_with_what_helps) {
  const c10::OutOfMemoryError error({__func__, __FILE__, __LINE__}, "CUDA out of memory. Tried …");
  const std::string message = from_torch("forward pass", error).value().message;
  for (const char* part : {"forward pass: CUDA out of memory", "batch.sequences", "bf16"})
    EXPECT_THAT(message, testing::HasSubstr(part));
  EXPECT_EQ(message.find('\n'), std::string::npos);
}

}  // namespace
}  // namespace teson::engine
