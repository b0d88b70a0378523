#pragma once

#include <compare>
#include <cstdint>
#include <optional>

#include <ATen/core/Tensor.h>

#include "teson/graph/parallel/mesh_operators.h"

namespace teson::graph {

/// How a tensor is distributed along one axis of the mesh, as with PyTorch's DTensor.
struct Placement {
  enum class Kind : std::uint8_t {
    replicated,  ///< all ranks have it, with the same bits
    split,       ///< with `dimension` seen as [outer, parts, rest], rank r has [:, r, :]
    partial,     ///< it is the sum of the ranks' tensors
  };
  Kind kind = Kind::replicated;
  std::int64_t dimension = 0, outer = 1;

  static Placement split(std::int64_t dimension, std::int64_t outer = 1) {
    return {Kind::split, dimension, outer};
  }
  static Placement partial() { return {Kind::partial}; }
  bool is_replicated() const { return kind == Kind::replicated; }
  bool is_split() const { return kind == Kind::split; }
  bool is_partial() const { return kind == Kind::partial; }
  auto operator<=>(const Placement&) const = default;
};

/// One rank's place along an axis.
struct Submesh {
  Axis axis = Axis::tensor;
  int parts = 1, index = 0;

  bool can_split(std::int64_t size, std::int64_t outer) const {
    return size > 0 && size % (outer * parts) == 0;
  }
  /// The same split after a reshape, if it lies within one dimension there.
  std::optional<Placement> after_reshape(Placement split, at::IntArrayRef from,
                                         at::IntArrayRef to) const;
  /// Converts this rank's tensor, with the collectives that this takes.
  at::Tensor redistribute(const at::Tensor& local, Placement from, Placement to) const;
};

}  // namespace teson::graph
