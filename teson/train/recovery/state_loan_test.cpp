#include "teson/train/recovery/state_loan.h"

#include <string>
#include <string_view>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

TEST(StateLoan, reads_across_parts_until_it_is_recalled) {
  const auto part = [](std::string_view text) { return std::as_bytes(std::span(text)); };
  StateLoan loan;
  const checkpoint::Source source = loan.lend({part("abc"), part(""), part("de"), part("fghi")});
  EXPECT_EQ(source.bytes, 9U);
  std::string found(4, '-');
  const auto into = std::as_writable_bytes(std::span(found));
  ASSERT_TRUE(source.read(2, into));
  EXPECT_EQ(found, "cdef");
  EXPECT_EQ(loan.unread_bytes(), 5U);
  loan.recall();
  EXPECT_FALSE(source.read(6, into.first(3)));
  EXPECT_EQ(found, "cdef");
}

}  // namespace
}  // namespace teson::train
