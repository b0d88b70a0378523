#include "teson/controller/session/unseen_data.h"

#include <filesystem>
#include <fstream>

#include <gtest/gtest.h>

#include "teson/base/test_folder.h"

namespace teson::controller {
namespace {

TEST(UnseenData, is_what_no_file_pattern_or_prefix_names) {
  const TestFolder folder;
  const std::string root = folder.path().string();
  std::ofstream(root + "/tokens.bin") << "1";
  std::filesystem::create_directory(root + "/mount");
  job::Config config;
  config.data.corpus = {"builtin:tiny", root, root + "/tokens", root + "/*.bin"};
  config.data.prepared = root + "/new/folder";
  EXPECT_EQ(unseen_data(config), std::nullopt);
  for (const std::string& name : {root + "/books", root + "/*.txt", root + "/mount"}) {
    config.data.validation = {name};
    EXPECT_EQ(unseen_data(config), "'" + name + "' (data.validation)");
  }
  config.data.corpus = {root + "/books weight=2"};
  EXPECT_EQ(unseen_data(config), "'" + root + "/books' (data.corpus)");
}

}  // namespace
}  // namespace teson::controller
