#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/actor/shape.h"
#include "teson/base/error.h"

namespace teson::actor {

/// `size` steps of `stride` base ranks each.
struct RegionDimension {
  std::string name;
  std::uint64_t size = 1;
  std::uint64_t stride = 0;
  bool operator==(const RegionDimension&) const = default;
};

/// What a Region is made of, for messages: the codec can encode it. Region::make checks what came.
struct RegionLayout {
  std::uint64_t offset = 0;
  std::vector<RegionDimension> dimensions{};
  bool operator==(const RegionLayout&) const = default;
};

/// Some ranks of a mesh and how they are arranged: a first rank, and named dimensions with strides,
/// outermost first. A plain value of a few numbers, however many ranks it holds. The ranks of the
/// mesh are called base ranks; the elements of the region are numbered 0 … ranks() - 1, row by row.
///
///   const Region mesh(Shape{{"host", 4}, {"gpu", 8}});  // base ranks 0 … 31
///   mesh.at("host", 2)                                   // gpu=8: 16 … 23
///   mesh.at("gpu", 3)                                    // host=4: 3 11 19 27
///
/// One step along a dimension passes over all
/// that the dimensions inside it span. So the elements lie in ascending order of base ranks, each
/// once, and any question about one costs a pass over the dimensions. Dimensions of size 1 have
/// stride 0: regions are equal when they arrange the same ranks in the same way.
///
/// The layout is that of Monarch's ndslice, so it also holds the slices of Python's meshes.
class Region {
 public:
  /// Base rank 0, no dimensions.
  Region() = default;
  /// All ranks of a mesh. The shape must be valid (Shape::make, Shape::validate).
  explicit Region(const Shape& shape);
  /// The region of a layout from elsewhere. `invalid` if its dimensions are no shape, if they are
  /// not nested as said above, or if a base rank would be ranks_max or more. Whether the mesh meant
  /// has such ranks is for the caller to ask: the last one is rank_at(ranks() - 1).
  static Result<Region> make(RegionLayout layout);
  const RegionLayout& layout() const { return layout_; }

  /// Those at `index` along a dimension, which goes away. `invalid` if there are none.
  Result<Region> at(std::string_view dimension, std::uint64_t index) const;

  /// The names and sizes of its own dimensions.
  Shape shape() const;
  /// How many elements it has: at least 1.
  std::size_t ranks() const;
  /// The base rank of an element. element < ranks().
  std::size_t rank_at(std::size_t element) const;
  /// The element with this base rank, if it is in the region.
  std::optional<std::size_t> index_of(std::size_t rank) const;

  bool operator==(const Region&) const = default;

 private:
  RegionLayout layout_;
};

}  // namespace teson::actor
