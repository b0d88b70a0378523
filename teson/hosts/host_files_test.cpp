#include "teson/hosts/host_files.h"

#include <filesystem>
#include <fstream>

#include <gtest/gtest.h>
#include <sys/stat.h>

#include "teson/base/file.h"
#include "teson/base/test_folder.h"

namespace teson::hosts {
namespace {

namespace fs = std::filesystem;

/// Another machine, whose files lie below a folder of this one.
class OtherMachine final : public HostFiles {
 public:
  explicit OtherMachine(fs::path root) : root_(std::move(root)) {}

  Result<std::vector<FileEntry>> list(const std::string& path) override {
    return own_.list(below(path)).map([this](std::vector<FileEntry> entries) {
      for (auto& entry : entries)
        entry.path = entry.path.substr(root_.string().size());
      return entries;
    });
  }
  Result<std::uint64_t> digest(const std::string& path) override {
    return own_.digest(below(path));
  }
  Result<std::string> read(const std::string& path, std::uint64_t offset,
                           std::uint64_t bytes_max) override {
    return own_.read(below(path), offset, bytes_max);
  }
  Result<void> write(const std::string& path, std::uint64_t offset, std::string_view bytes,
                     std::uint32_t mode) override {
    written += bytes.size();
    if (written > room) return fail(ErrorKind::failed, "the disk is full");
    return own_.write(below(path), offset, bytes, mode);
  }
  Result<void> make_folder(const std::string& path) override {
    return own_.make_folder(below(path));
  }
  Result<void> rename(const std::string& from, const std::string& to) override {
    return own_.rename(below(from), below(to));
  }
  Result<void> remove(const std::string& path) override { return own_.remove(below(path)); }

  std::size_t written = 0;
  std::size_t room = SIZE_MAX;

 private:
  std::string below(const std::string& path) const { return root_.string() + path; }
  const fs::path root_;
  OwnFiles own_;
};

class HostFilesTest : public testing::Test {
 protected:
  void write(const std::string& name, const std::string& text) const {
    fs::create_directories((here / name).parent_path());
    std::ofstream(here / name) << text;
  }
  std::string there(const std::string& name) const {
    return read_file(fs::path(far_root.string() + (here / name).string())).value_or("nothing");
  }

  const TestFolder temporary;
  const fs::path here = temporary.path() / "here";
  const fs::path far_root = temporary.path() / "far";
  OwnFiles own;
  OtherMachine far{far_root};
};

TEST_F(HostFilesTest, a_folder_arrives_whole_and_once) {
  const std::string large(9'000'001, 'x');
  write("run/large", large);
  write("run/a/b/small", "small");
  write("run/empty", "");
  write("run/secret", "s");
  ASSERT_EQ(::chmod((here / "run/secret").c_str(), 0600), 0);
  ASSERT_TRUE(copy(own, far, here / "run"));
  EXPECT_EQ(there("run/large"), large);
  EXPECT_EQ(there("run/a/b/small"), "small");
  EXPECT_EQ(there("run/empty"), "");
  const fs::path secret = far_root.string() + (here / "run/secret").string();
  EXPECT_EQ(fs::status(secret).permissions(), fs::perms::owner_read | fs::perms::owner_write);
  far.written = 0;
  ASSERT_TRUE(copy(own, far, here / "run"));
  EXPECT_EQ(far.written, 0U) << "it was there";
  write("run/a/b/small", "SMALL");
  ASSERT_TRUE(copy(own, far, here / "run"));
  EXPECT_EQ(there("run/a/b/small"), "SMALL");
}

TEST_F(HostFilesTest, what_comes_in_part_is_not_seen) {
  write("run/file", std::string(5'000'000, 'x'));
  far.room = 4'500'000;
  EXPECT_FALSE(copy(own, far, here / "run"));
  EXPECT_EQ(there("run/file"), "nothing");
  EXPECT_FALSE(copy(own, far, here / "nowhere"));
}

TEST_F(HostFilesTest, a_copy_that_is_not_approved_replaces_nothing) {
  const auto refuse = []() -> Result<void> { return fail(ErrorKind::invalid, "damaged"); };
  write("run/file", "good");
  ASSERT_TRUE(copy(own, far, here / "run"));
  EXPECT_FALSE(copy(own, far, here / "run", refuse));
  write("run/file", "damaged");
  EXPECT_FALSE(copy(own, far, here / "run", refuse));
  EXPECT_EQ(there("run/file"), "good");
  EXPECT_EQ(there(".partial-copy-run/file"), "nothing");
}

}  // namespace
}  // namespace teson::hosts
