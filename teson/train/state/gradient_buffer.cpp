#include "teson/train/state/gradient_buffer.h"

#include <algorithm>
#include <limits>

#include "teson/base/ceil_div.h"

namespace teson::train {
namespace {

// The four scalars are padded to this length, and the two lists together to a multiple of it.
constexpr auto padded_scalars = static_cast<std::size_t>(flat_alignment);

}  // namespace

std::size_t GradientBuffer::elements() const {
  return shard_elements_ + (1 + ceil_div(uses_ + routing_, padded_scalars)) * padded_scalars;
}

Totals GradientBuffer::read_totals(const float* buffer) const {
  std::vector<float> tail(padded_scalars + uses_ + routing_);
  arrays_.read(buffer + shard_elements_, tail);
  const auto uses = tail.begin() + flat_alignment;
  const auto routing = uses + static_cast<std::ptrdiff_t>(uses_);
  return {tail[0], tail[1], tail[2], {uses, routing}, tail[3], {routing, tail.end()}};
}

void GradientBuffer::write_totals(const Totals& totals, float* buffer) const {
  std::vector<float> tail(elements() - shard_elements_);
  tail[0] = totals.loss;
  tail[1] = totals.stops;
  tail[2] = totals.targets;
  tail[3] = totals.samples;
  for (std::size_t i = 0; i < uses_; ++i)
    tail[padded_scalars + i] = totals.uses.at(i);
  std::ranges::copy(totals.routing, tail.data() + padded_scalars + uses_);
  arrays_.write(tail, buffer + shard_elements_);
}

void GradientBuffer::clear_totals(float* buffer) const {
  arrays_.clear(buffer + shard_elements_, elements() - shard_elements_);
}

void GradientBuffer::poison(float* buffer) const {
  const float nan = std::numeric_limits<float>::quiet_NaN();
  if (shard_elements_ > 0) arrays_.write({&nan, 1}, buffer);
}

void GradientBuffer::distort(float* buffer) const {
  if (shard_elements_ == 0) return;
  float value = 0;
  arrays_.read(buffer, {&value, 1});
  value += 1;
  arrays_.write({&value, 1}, buffer);
}

}  // namespace teson::train
