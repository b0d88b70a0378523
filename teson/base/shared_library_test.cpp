#include "teson/base/shared_library.h"

#include <gtest/gtest.h>

namespace teson {
namespace {

TEST(SharedLibrary, takes_the_first_library_that_provides_the_symbol) {
  SharedLibrary library({"libteson_none.so", "libm.so.6"}, "cbrt");
  double (*cube_root)(double) = nullptr;
  library.find(cube_root, "cbrt");
  ASSERT_TRUE(library.found_all());
  EXPECT_DOUBLE_EQ(cube_root(8), 2);
}

TEST(SharedLibrary, names_the_first_thing_that_is_missing) {
  void (*function)() = nullptr;
  SharedLibrary absent({"libteson_none.so"}, "abort");
  absent.find(function, "abort");
  EXPECT_EQ(function, nullptr);
  EXPECT_EQ(absent.found_all().error().message, "none of libteson_none.so provides abort");
  SharedLibrary loaded;
  loaded.find(function, "teson_first");
  loaded.find(function, "teson_second");
  EXPECT_EQ(loaded.found_all().error().message, "the function teson_first is missing");
}

}  // namespace
}  // namespace teson
