#include "teson/train/model.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "teson/base/check.h"
#include "teson/base/pages.h"

namespace teson::train {
namespace {

// To the nearest, ties to even, as libtorch rounds.
void round_to_bf16(std::span<const float> values, std::span<std::byte> into) {
  auto* const rounded = reinterpret_cast<std::uint16_t*>(into.data());
  for (std::size_t i = 0; i < values.size(); ++i) {
    const auto bits = std::bit_cast<std::uint32_t>(values[i]);
    const bool is_nan = static_cast<std::int32_t>(bits & 0x7fffffffU) > 0x7f800000;
    const std::uint32_t nearest = is_nan ? 0x7fc00000U : bits + 0x7fffU + (bits >> 16U & 1U);
    rounded[i] = static_cast<std::uint16_t>(nearest >> 16U);
  }
}

}  // namespace

Model::Model(job::ParameterTable parameters, Dtypes dtypes, Draw draw,
             std::optional<Partition> partition)
    : parameters_(std::move(parameters)),
      dtypes_(dtypes),
      draw_(std::move(draw)),
      partition_(std::move(partition)) {
  for (job::Parameter& parameter : parameters_) {
    FlatLayout& layout = parameter.is_frozen() ? frozen_layout_ : layout_;
    layout.add(parameter);
    parameter = layout.entries.back();
  }
  for (job::Parameter& parameter : parameters_)
    if (parameter.is_frozen()) parameter.offset += layout_.elements;
  TESON_CHECK(draw_ || frozen_layout_.entries.empty());
  TESON_CHECK(!partition_ || partition_->local().entries == layout_.entries);
  weights_.trained = allocate(layout_.elements, sizeof(float));
  master_ = {reinterpret_cast<float*>(weights_.trained.data()),
             static_cast<std::size_t>(layout_.elements)};
  if (dtypes_.trained == job::Compute::bf16) weights_.trained = allocate(layout_.elements, 2);
  weights_.frozen = allocate(frozen_layout_.elements, width_at(layout_.elements));
}

std::span<std::byte> Model::allocate(std::int64_t elements, std::size_t width) {
  const std::size_t bytes = static_cast<std::size_t>(elements) * width;
  if (bytes == 0) return {};
  return {pages_.emplace_back(allocate_pages(bytes)).get(), bytes};
}

std::size_t Model::width_at(std::int64_t element) const {
  const job::Compute dtype = element < layout_.elements ? dtypes_.trained : dtypes_.frozen;
  return dtype == job::Compute::bf16 ? 2 : sizeof(float);
}

std::span<std::byte> Model::weights_in(std::int64_t begin, std::int64_t end) const {
  const bool is_frozen = begin >= layout_.elements;
  const auto first = static_cast<std::size_t>(is_frozen ? begin - layout_.elements : begin);
  return (is_frozen ? weights_.frozen : weights_.trained)
      .subspan(first * width_at(begin), static_cast<std::size_t>(end - begin) * width_at(begin));
}

void Model::publish(std::int64_t begin, std::int64_t end) const {
  if (dtypes_.trained == job::Compute::bf16)
    round_to_bf16({master_.data() + begin, master_.data() + end}, weights_in(begin, end));
}

Result<void> Model::load(std::int64_t begin, std::int64_t end) const {
  if (!draw_) return {};
  return visit_initial(begin, end, [&](std::int64_t first, std::span<const float> values) {
    const std::span<std::byte> weights = weights_in(first, first + std::ssize(values));
    if (first < layout_.elements) {
      std::ranges::copy(values, master_.data() + first);
    } else if (dtypes_.frozen == job::Compute::bf16) {
      round_to_bf16(values, weights);
    } else {
      std::ranges::copy(std::as_bytes(values), weights.data());
    }
  });
}

Result<void> Model::load_frozen() {
  if (has_loaded_frozen_) return {};
  TESON_TRY_VOID(load(layout_.elements, layout_.elements + frozen_layout_.elements));
  has_loaded_frozen_ = true;
  return {};
}

void Model::clear(std::int64_t begin, std::int64_t end) const {
  clear_pages(weights_in(begin, end));
  if (begin < layout_.elements && dtypes_.trained == job::Compute::bf16)
    clear_pages(std::as_writable_bytes(std::span(master_.data() + begin, master_.data() + end)));
}

Result<void> Model::visit_initial(std::int64_t begin, std::int64_t end, const Visit& show) const {
  constexpr std::int64_t chunk = 64 * flat_block;
  std::vector<float> values;
  for (std::size_t i = 0; i < parameters_.size(); ++i) {
    const job::Parameter& parameter = parameters_[i];
    const std::int64_t last = std::min(end, parameter.offset + parameter.elements);
    for (std::int64_t first = std::max(begin, parameter.offset); first < last; first += chunk) {
      values.resize(static_cast<std::size_t>(std::min(chunk, last - first)));
      TESON_TRY_VOID(read_initial(i, first - parameter.offset, values));
      show(first, values);
    }
  }
  return {};
}

Result<void> Model::read_initial(std::size_t parameter, std::int64_t first,
                                 std::span<float> into) const {
  if (!draw_) {
    std::copy_n(master_.data() + parameters_[parameter].offset + first, into.size(), into.data());
    return {};
  }
  const auto whole_blocks = [](std::int64_t elements) {
    return elements / flat_block * flat_block;
  };
  const std::int64_t begin = whole_blocks(first);
  const std::int64_t end = std::min(whole_blocks(first + std::ssize(into) + flat_block - 1),
                                    parameters_[parameter].elements);
  if (end - begin == std::ssize(into)) return draw_(parameter, first, into);
  std::vector<float> blocks(static_cast<std::size_t>(end - begin));
  TESON_TRY_VOID(draw_(parameter, begin, blocks));
  std::copy_n(blocks.begin() + (first - begin), into.size(), into.begin());
  return {};
}

}  // namespace teson::train
