#include "teson/hosts/log_files.h"

#include <fstream>

#include <gtest/gtest.h>

#include "teson/base/test_folder.h"

namespace teson::hosts {
namespace {

class Logs : public testing::Test {
 protected:
  void append(const std::string& name, const std::string& text) {
    std::ofstream(folder.path() / name, std::ios::app) << text;
  }
  std::vector<LogFile> open(const std::vector<std::string>& names) {
    std::vector<LogFile> files;
    for (const auto& name : names)
      files.emplace_back(name, folder.path() / name);
    return files;
  }
  /// "a:first b:second"
  static std::string merged(std::vector<LogFile>& files, bool cut = true) {
    std::string text;
    while (const auto next = next_line(files, cut)) {
      const std::string& line = files[*next].peek(cut)->text;
      text += (text.empty() ? "" : " ") + files[*next].label() + ":" +
              line.substr(line.find_last_of(' ') + 1);
      files[*next].pop();
    }
    return text;
  }

  const TestFolder folder;
};

TEST_F(Logs, are_merged_by_time_and_lines_without_one_stay_behind_theirs) {
  append("a", "12:00:00.100 first\n  at-its-place\n12:00:00.300 third\n");
  append("b", "12:00:00.200 second\n");
  auto files = open({"a", "b"});
  EXPECT_EQ(merged(files), "a:first a:at-its-place b:second a:third");
}

TEST_F(Logs, go_on_after_midnight) {
  append("a", "23:59:59.900 before\n00:00:00.200 after\n");
  append("b", "23:59:59.950 between\n");
  auto files = open({"a", "b"});
  EXPECT_EQ(merged(files), "a:before b:between a:after");
}

TEST_F(Logs, a_line_is_given_when_its_end_is_there) {
  auto files = open({"a"});
  EXPECT_EQ(merged(files, false), "") << "the file is not there yet";
  append("a", "12:00:00.100 whole\n12:00:00.200 ha");
  EXPECT_EQ(merged(files, false), "a:whole");
  append("a", "lf\n12:00:00.300 la");
  EXPECT_EQ(merged(files, false), "a:half");
  EXPECT_EQ(merged(files, true), "a:la") << "nobody writes any more";
}

}  // namespace
}  // namespace teson::hosts
