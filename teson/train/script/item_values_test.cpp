#include "teson/train/script/item_values.h"

#include <string>
#include <utility>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

TEST(ItemValuesTest, unpacking_gives_what_was_packed) {
  for (const ItemValues& values :
       {ItemValues{}, ItemValues{{7, ""}}, ItemValues{{7, "one"}},
        ItemValues{{0, "first"}, {3, ""}, {9, std::string("a\0b", 3)}}}) {
    EXPECT_EQ(unpack_items(pack_items(values)), values);
  }
}

TEST(ItemValuesTest, a_single_value_is_not_copied) {
  std::string text = pack_items({{0, std::string(1000, 'x')}});
  const void* const memory = text.data();
  EXPECT_EQ(unpack_items(std::move(text)).value().at(0).data(), memory);
}

TEST(ItemValuesTest, a_text_that_lacks_its_beginning_or_its_end_is_refused) {
  const std::string text = pack_items({{0, "first"}, {1, "second"}});
  for (std::size_t size = 0; size < text.size(); ++size) {
    EXPECT_FALSE(unpack_items(text.substr(0, size))) << size;
    EXPECT_FALSE(unpack_items(text.substr(text.size() - size))) << size;
  }
}

}  // namespace
}  // namespace teson::train
