#include "teson/engine/passes/final_gradients.h"

#include <algorithm>
#include <cstdint>

namespace teson::engine {

FinalGradients::FinalGradients(const graph::Graph& graph, const train::FlatLayout& layout)
    : graph_(graph), layout_(layout) {
  for (std::size_t entry = 0; entry < layout.entries.size(); ++entry)
    finals_.push_back({.entry = entry});
  const auto entries_before = [&](std::int64_t byte) {
    const auto first = std::ranges::lower_bound(layout.entries, byte / std::int64_t{sizeof(float)},
                                                {}, &train::FlatEntry::offset);
    return static_cast<std::size_t>(first - layout.entries.begin());
  };
  for (const graph::Node& node : graph.nodes) {
    for (const graph::ValueId gradient : node.adds_to) {
      const graph::Storage& storage = graph.storage_of(gradient);
      const std::size_t end = entries_before(storage.position + storage.bytes);
      for (std::size_t entry = entries_before(storage.position); entry < end; ++entry)
        finals_[entry].node = &node - graph.nodes.data();
    }
  }
  std::ranges::stable_sort(finals_, {}, &Final::node);
}

void FinalGradients::begin(train::GradientListener* listener) {
  listener_ = listener;
  next_ = listener != nullptr ? 0 : finals_.size();
}

void FinalGradients::after(const graph::Node& node) {
  for (; next_ < finals_.size() && finals_[next_].node <= &node - graph_.nodes.data(); ++next_)
    listener_->on_final_entry(layout_, finals_[next_].entry);
}

}  // namespace teson::engine
