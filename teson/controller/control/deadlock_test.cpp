#include "teson/controller/control/deadlock.h"

#include <filesystem>
#include <sstream>
#include <string>

#include <fmt/format.h>
#include <gtest/gtest.h>

#include "teson/base/file.h"
#include "teson/job/diagnostics.h"

namespace teson::controller {
namespace {

TEST(Deadlock, follows_the_table_of_stacks) {
  const std::string in_pass =
      "File \"/lib/torch/nn/modules/module.py\", line 9 in _call_impl\nnative:\nkernel: "
      "futex_wait\n";
  const auto path = std::filesystem::path(TESON_SOURCE_DIR) / "tests/support/deadlock_stacks.txt";
  std::istringstream table(read_file(path).value());
  int rows = 0;
  for (std::string line; std::getline(table, line);) {
    if (line.starts_with('#')) continue;
    std::istringstream words(line);
    std::string verdict, kernel, bar, stack;
    words >> verdict >> bar >> kernel >> bar;
    for (std::string frame; words >> frame && frame != "|";) {
      const std::size_t colon = frame.find(':');
      stack += fmt::format("File \"/lib/{}\", line 9 in {}\n", frame.substr(0, colon),
                           frame.substr(colon + 1));
    }
    stack += fmt::format("{}kernel: {}\n", job::native_frames_mark, kernel);
    // The worker itself looks at its other threads, with the code of `teson torchrun`.
    if (std::string other; words >> other) stack += job::awaits_server_mark;
    EXPECT_EQ(is_deadlock({{0, stack}}), verdict == "in_pass") << line;
    EXPECT_EQ(is_deadlock({{0, in_pass}, {1, stack}}), verdict != "may_work") << line;
    ++rows;
  }
  EXPECT_GT(rows, 20);
  EXPECT_FALSE(is_deadlock({{0, in_pass.substr(0, in_pass.find("kernel"))}}))
      << "the kernel does not tell";
}

}  // namespace
}  // namespace teson::controller
