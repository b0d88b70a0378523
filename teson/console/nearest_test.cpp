#include "teson/console/nearest.h"

#include <algorithm>

#include <gtest/gtest.h>
#include <rapidcheck/gtest.h>

namespace teson::console {
namespace {

/// The recursive definition, for short words.
std::size_t distance_by_definition(std::string_view a, std::string_view b) {
  if (a.empty() || b.empty()) return std::max(a.size(), b.size());
  const std::string_view a1 = a.substr(0, a.size() - 1), b1 = b.substr(0, b.size() - 1);
  std::size_t best = std::min({distance_by_definition(a1, b) + 1, distance_by_definition(a, b1) + 1,
                               distance_by_definition(a1, b1) + (a.back() == b.back() ? 0 : 1)});
  if (a.size() > 1 && b.size() > 1 && a.back() == b[b.size() - 2] && b.back() == a[a.size() - 2]) {
    best = std::min(
        best, distance_by_definition(a.substr(0, a.size() - 2), b.substr(0, b.size() - 2)) + 1);
  }
  return best;
}

const auto words =
    rc::gen::resize(6, rc::gen::container<std::string>(rc::gen::inRange<char>('a', 'd')));

RC_GTEST_PROP(EditDistance, agrees_with_its_recursive_definition, ()) {
  const std::string a = *words, b = *words;
  RC_ASSERT(edit_distance(a, b) == distance_by_definition(a, b));
  RC_ASSERT(edit_distance(a, b) == edit_distance(b, a));
}

TEST(Nearest, a_typo_in_the_table_goes_before_another_table_with_that_key) {
  EXPECT_EQ(nearest("checkpoints.dir", {"run.dir", "checkpoint.dir"}), "checkpoint.dir");
}

TEST(EditDistance, of_known_words) {
  EXPECT_EQ(edit_distance("kitten", "sitting"), 3u);
  EXPECT_EQ(edit_distance("lnaes", "lanes"), 1u);
  EXPECT_EQ(edit_distance("", "abc"), 3u);
}

}  // namespace
}  // namespace teson::console
