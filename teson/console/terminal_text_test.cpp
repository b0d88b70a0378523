#include "teson/console/terminal_text.h"

#include <gtest/gtest.h>
#include <rapidcheck/gtest.h>

#include "teson/base/utf8.h"

namespace teson::console {
namespace {

TEST(TerminalText, of_narrow_wide_and_combining_characters) {
  EXPECT_EQ(display_width("abc"), 3u);
  EXPECT_EQ(display_width("Tesón"), 5u);
  EXPECT_EQ(display_width("正常"), 4u);
  EXPECT_EQ(display_width("e\xcc\x81"), 1u);  // e and a combining acute
  EXPECT_EQ(display_width("🙂"), 2u);
  EXPECT_EQ(display_width("\xff\xc3"), 2u);
  EXPECT_EQ(truncate_to_width("正常終了", 5), "正常…");
  EXPECT_EQ(truncate_to_width("abc", 3), "abc");
  EXPECT_EQ(truncate_to_width("abcd", 1), "…");
  EXPECT_EQ(pad_right("正", 4), "正  ");
  EXPECT_EQ(pad_left("ab", 1), "ab");
  EXPECT_EQ(printable("a\n\x1b[2J\xff\xc2\x9b"
                      "b"),
            "a  [2J? b");
}

RC_GTEST_PROP(TerminalText, a_cut_text_fits_and_is_a_beginning, ()) {
  const std::string text = *rc::gen::container<std::string>(rc::gen::arbitrary<char>());
  const auto columns = *rc::gen::inRange<std::size_t>(1, 20);
  const std::string cut = truncate_to_width(text, columns);
  RC_ASSERT(display_width(cut) <= columns);
  RC_ASSERT(display_width(printable(text)) <= display_width(text));
  if (cut != text) RC_ASSERT(text.rfind(cut.substr(0, cut.size() - 3), 0) == 0);
}

TEST(ShownText, is_valid_and_harmless_however_the_bytes_come) {
  // Table 3-8 of the Unicode standard, an emoji, and what would clear a screen. Each ill-formed
  // byte gets a replacement, and so does an unfinished character at the end.
  const std::string bytes =
      "a\xF1\x80\x80\xE1\x80\xC2"
      "b\x80"
      "c\x80\xBF"
      "d ¿😀\x1B[2J\r\x7F\xC2\x9B\t\n\xF0\x9F\x98";
  const std::string expected = "a������b�c��d ¿😀␛[2J␍␡�\t\n�";
  for (std::size_t step = 1; step <= bytes.size(); ++step) {
    ShownText text;
    std::string shown;
    for (std::size_t at = 0; at < bytes.size(); at += step) {
      const std::string piece = text.add(std::string_view(bytes).substr(at, step));
      EXPECT_EQ(valid_utf8_prefix(piece), piece.size());
      shown += piece;
    }
    EXPECT_EQ(shown + text.finish(), expected) << step;
    EXPECT_EQ(text.finish(), "");
  }
}

RC_GTEST_PROP(ShownText, whatever_comes_moves_no_cursor, ()) {
  const std::string text = *rc::gen::container<std::string>(rc::gen::arbitrary<char>());
  ShownText shown;
  const std::string whole = shown.add(text) + shown.finish();
  RC_ASSERT(valid_utf8_prefix(whole) == whole.size());
  RC_ASSERT(whole.find_first_of("\x1B\r\b") == std::string::npos);
}

}  // namespace
}  // namespace teson::console
