#include "teson/engine/frozen_parameters.h"

#include <algorithm>
#include <exception>
#include <utility>

#include <ATen/ops/empty.h>

#include "teson/engine/torch_engine.h"
#include "teson/model/language_model.h"

namespace teson::engine {

FrozenParameters::FrozenParameters(const std::vector<model::NamedParameter>& parameters,
                                   at::ScalarType compute, DrawValues draw)
    : draw_(std::move(draw)) {
  for (std::size_t i = 0; i < parameters.size(); ++i) {
    if (!parameters[i].frozen) continue;
    weights_.layout.add(parameters[i].name, parameters[i].tensor.sizes().vec(), /*decay=*/false);
    leaves_.push_back(parameters[i].tensor);
    numbers_.push_back(i);
  }
  flat_ = flat_array(layout().elements, leaves_.front().options().dtype(compute));
  for (std::size_t i = 0; i < leaves_.size(); ++i) {
    const train::FlatEntry& entry = layout().entries[i];
    leaves_[i].set_requires_grad(false);
    leaves_[i].set_data(flat_.narrow(0, entry.offset, entry.elements).view(entry.shape));
  }
  if (!flat_.is_cpu()) {
    copy_values(0, flat_);
    return;
  }
  weights_.pages = {static_cast<std::byte*>(flat_.mutable_data_ptr()), flat_.nbytes()};
  weights_.load = [this](std::int64_t begin, std::int64_t end) -> Result<void> {
    try {
      copy_values(begin, flat_.slice(0, begin, end));
      return {};
    } catch (const std::exception& error) {
      return from_torch("loading the frozen weights", error);
    }
  };
}

void FrozenParameters::copy_values(std::int64_t begin, const at::Tensor& into) const {
  constexpr std::int64_t chunk = 64 * train::flat_block;
  for (std::size_t i = 0; i < leaves_.size(); ++i) {
    const train::FlatEntry& entry = layout().entries[i];
    const std::int64_t end = std::min(begin + into.numel(), entry.offset + entry.elements);
    for (std::int64_t first = std::max(begin, entry.offset); first < end; first += chunk) {
      const std::int64_t count = std::min(chunk, end - first);
      const at::Tensor values = at::empty({count}, at::kFloat);
      draw_(numbers_[i], first - entry.offset,
            {values.mutable_data_ptr<float>(), static_cast<std::size_t>(count)});
      into.narrow(0, first - begin, count).copy_(values);
    }
  }
}

std::vector<graph::Parameter> FrozenParameters::captured(std::int64_t first) const {
  std::vector<graph::Parameter> captured;
  for (std::size_t i = 0; i < leaves_.size(); ++i) {
    const train::FlatEntry& entry = layout().entries[i];
    captured.push_back({entry.name, leaves_[i], first + entry.offset, /*frozen=*/true});
  }
  return captured;
}

}  // namespace teson::engine
