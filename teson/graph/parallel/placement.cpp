#include "teson/graph/parallel/placement.h"

#include <c10/util/accumulate.h>

namespace teson::graph {
namespace {

// Below this, latency counts for more than bytes.
constexpr std::int64_t two_stage_elements_min = 16384;

// From a tensor that is whole in the split's dimension to [parts, sizes of a part…], and back.
at::Tensor stacked(const at::Tensor& whole, Placement split, int parts) {
  const std::int64_t at = split.dimension;
  return whole.unflatten(at, {split.outer, parts, -1}).movedim(at + 1, 0).flatten(at + 1, at + 2);
}
at::Tensor joined(const at::Tensor& stack, Placement split) {
  const std::int64_t at = split.dimension;
  return stack.unflatten(at + 1, {split.outer, -1}).movedim(0, at + 1).flatten(at, at + 2);
}

at::Tensor sum_of(const at::Tensor& stack) {
  if (stack.size(0) == 2) return stack.select(0, 0).add(stack.select(0, 1));  // this one fuses
  return stack.sum(0, /*keepdim=*/false, stack.scalar_type());
}

}  // namespace

std::optional<Placement> Submesh::after_reshape(Placement split, at::IntArrayRef from,
                                                at::IntArrayRef to) const {
  if (c10::multiply_integers(from) == 0) return std::nullopt;
  // In row-major order, the ranks' parts are interleaved so many times.
  const std::int64_t turns = split.outer * c10::multiply_integers(from.slice(
                                               0, static_cast<std::size_t>(split.dimension)));
  std::int64_t before = 1;
  for (std::size_t i = 0; i < to.size() && turns % before == 0; before *= to[i++]) {
    if (can_split(to[i], turns / before))
      return Placement::split(static_cast<std::int64_t>(i), turns / before);
  }
  return std::nullopt;
}

// NOLINTNEXTLINE(misc-no-recursion): some conversions take two steps
at::Tensor Submesh::redistribute(const at::Tensor& local, Placement from, Placement to) const {
  if (from == to) return local;
  if (from.is_replicated()) {
    if (to.is_partial()) return local.div(parts);
    return local.unflatten(to.dimension, {to.outer, parts, -1})
        .select(to.dimension + 1, index)
        .flatten(to.dimension, to.dimension + 1);
  }
  if (to.is_split() && from.is_partial())
    return sum_of(all_to_all(stacked(local, to, parts), axis));
  if (to.is_split() && from.dimension != to.dimension)
    return joined(all_to_all(stacked(local, to, parts), axis), from);
  if (!to.is_replicated()) return redistribute(redistribute(local, from, {}), {}, to);
  if (from.is_split()) return joined(all_gather(local, axis, parts), from);
  if (local.numel() < two_stage_elements_min || !can_split(local.numel(), 1))
    return sum_of(all_gather(local, axis, parts));
  const at::Tensor own = redistribute(local.flatten(), from, Placement::split(0));
  return all_gather(own, axis, parts).view(local.sizes());
}

}  // namespace teson::graph
