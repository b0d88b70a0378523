#include "teson/actor/region.h"

#include <algorithm>
#include <span>
#include <utility>

#include <fmt/format.h>

#include "teson/base/check.h"

namespace teson::actor {
namespace {

Shape shape_of(const std::vector<RegionDimension>& dimensions) {
  std::vector<Dimension> list;
  list.reserve(dimensions.size());
  for (const auto& dimension : dimensions)
    list.push_back({dimension.name, dimension.size});
  return Shape(std::move(list));
}

/// A stride where there is something to step over.
std::uint64_t stride_for(std::uint64_t size, std::uint64_t stride) {
  return size == 1 ? 0 : stride;
}

/// From the parts of a dimension, innermost last, those of a layout.
std::vector<RegionDimension> with_strides(std::span<const Dimension> parts, std::uint64_t stride) {
  std::vector<RegionDimension> strided(parts.size());
  for (std::size_t i = parts.size(); i-- > 0;) {
    const auto& [name, size] = parts[i];
    strided[i] = {name, size, stride_for(size, stride)};
    stride *= size;
  }
  return strided;
}

/// That one step along each dimension passes over all that the ones inside span, up to ranks_max.
Result<void> check_nesting(const RegionLayout& layout) {
  std::uint64_t span = 0;
  for (std::size_t i = layout.dimensions.size(); i-- > 0;) {
    const auto& [name, size, stride] = layout.dimensions[i];
    if (size == 1) continue;
    if (stride <= span) {
      return fail(ErrorKind::invalid,
                  "dimension '{}' has stride {}, but those inside it span {} ranks", name, stride,
                  span + 1);
    }
    if (stride > ranks_max || (size - 1) * stride + span >= ranks_max) {
      return fail(ErrorKind::invalid,
                  "dimension '{}', size {} with stride {}, reaches past rank {}", name, size,
                  stride, ranks_max - 1);
    }
    span += (size - 1) * stride;
  }
  if (layout.offset >= ranks_max - span) {
    return fail(ErrorKind::invalid,
                "a region from rank {} that spans {} ranks reaches past rank {}", layout.offset,
                span + 1, ranks_max - 1);
  }
  return {};
}

}  // namespace

Region::Region(const Shape& shape) {
  const auto valid = shape.validate();
  TESON_CHECK(valid.has_value(), valid.error().message);
  layout_.dimensions = with_strides(shape.dimensions, 1);
}

Result<Region> Region::make(RegionLayout layout) {
  TESON_TRY_VOID(shape_of(layout.dimensions).validate());
  TESON_TRY_VOID(check_nesting(layout));
  for (auto& dimension : layout.dimensions)
    dimension.stride = stride_for(dimension.size, dimension.stride);
  Region region;
  region.layout_ = std::move(layout);
  return region;
}

Result<Region> Region::at(std::string_view dimension, std::uint64_t index) const {
  const auto found = std::ranges::find(layout_.dimensions, dimension, &RegionDimension::name);
  if (found == layout_.dimensions.end()) {
    return fail(ErrorKind::invalid, "no dimension '{}' in the mesh ({})", dimension,
                shape().describe());
  }
  const auto& [name, size, stride] = *found;
  if (index >= size) {
    return fail(ErrorKind::invalid,
                "index {} is outside dimension '{}' of the mesh ({}); it must be below "
                "{}",
                index, name, shape().describe(), size);
  }
  Region region = *this;
  region.layout_.offset += index * stride;
  region.layout_.dimensions.erase(region.layout_.dimensions.begin() +
                                  (found - layout_.dimensions.begin()));
  return region;
}

Shape Region::shape() const {
  return shape_of(layout_.dimensions);
}

std::size_t Region::ranks() const {
  std::size_t product = 1;
  for (const auto& dimension : layout_.dimensions)
    product *= dimension.size;
  return product;
}

std::size_t Region::rank_at(std::size_t element) const {
  TESON_CHECK(element < ranks(), element, ranks());
  std::size_t rank = layout_.offset;
  for (std::size_t i = layout_.dimensions.size(); i-- > 0;) {
    const auto& [name, size, stride] = layout_.dimensions[i];
    rank += element % size * stride;
    element /= size;
  }
  return rank;
}

std::optional<std::size_t> Region::index_of(std::size_t rank) const {
  if (rank < layout_.offset) return std::nullopt;
  std::size_t left = rank - layout_.offset;
  std::size_t element = 0;
  for (const auto& [name, size, stride] : layout_.dimensions) {
    // The dimensions inside span less than the stride, so no other coordinate could reach the rank.
    const std::size_t coordinate = size == 1 ? 0 : left / stride;
    if (coordinate >= size) return std::nullopt;
    left -= coordinate * stride;
    element = element * size + coordinate;
  }
  if (left != 0) return std::nullopt;
  return element;
}

}  // namespace teson::actor
