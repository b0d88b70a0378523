#include "teson/actor/region.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/net/codec.h"

namespace teson::actor {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;

using Ranks = std::vector<std::size_t>;

/// Ranks 0 … 31: rank 8 h + g is GPU g of host h.
const Region mesh = Region(Shape{{"host", 4}, {"gpu", 8}});

Ranks ranks_of(const Region& region) {
  Ranks ranks;
  for (std::size_t element = 0; element < region.ranks(); ++element) {
    ranks.push_back(region.rank_at(element));
    EXPECT_EQ(region.index_of(ranks.back()), element);
  }
  return ranks;
}

TEST(Region, of_a_shape_holds_every_rank_in_order) {
  const auto region = Region(Shape{{"host", 2}, {"gpu", 3}});
  EXPECT_EQ(region.shape(), (Shape{{"host", 2}, {"gpu", 3}}));
  EXPECT_EQ(ranks_of(region), (Ranks{0, 1, 2, 3, 4, 5}));
  EXPECT_FALSE(region.index_of(6));
  EXPECT_EQ(ranks_of(Region(Shape{})), Ranks{0});
}

TEST(Region, at_an_index_loses_the_dimension) {
  const auto host = mesh.at("host", 2).value();
  EXPECT_EQ(host.shape(), (Shape{{"gpu", 8}}));
  EXPECT_EQ(ranks_of(host), (Ranks{16, 17, 18, 19, 20, 21, 22, 23}));
  const auto gpu = mesh.at("gpu", 3).value();
  EXPECT_EQ(gpu.shape(), (Shape{{"host", 4}}));
  EXPECT_EQ(ranks_of(gpu), (Ranks{3, 11, 19, 27}));
  for (const std::size_t other : {0, 2, 4, 12, 28, 35})
    EXPECT_FALSE(gpu.index_of(other)) << other;
  EXPECT_EQ(ranks_of(gpu.at("host", 2).value()), Ranks{19});
}

TEST(Region, keeps_dimensions_of_one_index) {
  const auto region = Region(Shape{{"host", 1}, {"gpu", 2}, {"lane", 1}});
  EXPECT_EQ(ranks_of(region), (Ranks{0, 1}));
  EXPECT_EQ(ranks_of(region.at("gpu", 1).value()), Ranks{1});
}

TEST(Region, says_what_there_is_when_asked_for_something_else) {
  EXPECT_THAT(mesh.at("rack", 0).error().message,
              AllOf(HasSubstr("no dimension 'rack'"), HasSubstr("host=4, gpu=8")));
  EXPECT_THAT(mesh.at("gpu", 8).error().message,
              AllOf(HasSubstr("index 8"), HasSubstr("'gpu'"), HasSubstr("below 8")));
}

TEST(Region, travels_in_messages) {
  const auto gpu = mesh.at("gpu", 3).value();
  EXPECT_EQ(net::decode<RegionLayout>(net::encode(gpu.layout())).and_then(Region::make), gpu);
}

}  // namespace
}  // namespace teson::actor
