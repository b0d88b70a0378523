#include "teson/controller/telemetry/event_file.h"

#include <fmt/format.h>
#include <gtest/gtest.h>

#include "teson/base/file.h"
#include "teson/base/test_folder.h"

namespace teson::controller {
namespace {

std::string hex(const std::string& bytes) {
  std::string text;
  for (const char byte : bytes)
    text += fmt::format("{:02x}", static_cast<unsigned char>(byte));
  return text;
}

// What tensorboard's own RecordWriter writes of the same events.
TEST(EventFile, records_are_those_of_tensorboard) {
  EXPECT_EQ(hex(first_record(1'500'000'000)),
            "1800000000000000a37f4b2209000000000000f83f1a0d627261696e2e4576656e743a322a28646c");
  EXPECT_EQ(hex(start_record(1'500'000'000, 300)),
            "100000000000000095fbfe1809000000000000f83f10ac023a020801713b788a");
  EXPECT_EQ(
      hex(scalar_record(1'766'000'000'250'000'000, 300,
                        {{"loss", 3.25}, {"learning_rate", 0.001}})),
      "31000000000000009d8383e90900001060c150da4110ac022a230a0b0a046c6f737315000050400a140a0d6c65"
      "61726e696e675f72617465156f12833a78cd6391");
}

TEST(EventFile, those_of_earlier_releases_are_told_from_a_scripts) {
  const TestFolder folder;
  const auto is_own = [&](const std::string& ending, const std::string& records) {
    const auto path = folder.path() / ("events.out.tfevents.1700000000." + ending);
    return write_file_atomic(path, records) && is_own_event_file(path);
  };
  const std::string version = first_record(1'500'000'000);
  const std::string loss = scalar_record(1'500'000'000, 1, {{"loss", 3.25}});
  EXPECT_TRUE(is_own("node.77.teson", ""));
  EXPECT_TRUE(is_own("node.77", version + start_record(1'500'000'000, 1) + loss));
  EXPECT_TRUE(is_own("10.0.0.1.77", version + start_record(1'500'000'000, 1'000'000'000)));
  EXPECT_FALSE(is_own("node.77.0", version + loss));
  EXPECT_FALSE(is_own("node.77.0", version + version + start_record(1'500'000'000, 1)));
  EXPECT_FALSE(is_own("node", version + start_record(1'500'000'000, 1)));
  EXPECT_FALSE(is_own("node.77.0", version));
  EXPECT_FALSE(is_own("node.77.0", "scalars"));
}

}  // namespace
}  // namespace teson::controller
