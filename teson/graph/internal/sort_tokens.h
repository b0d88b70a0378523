#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include "teson/graph/graph.h"

namespace teson::graph {

/// (hidden states, targets) -> the same with the ignored tokens last and their states zeroed, and
/// the new place of each token. The other tokens keep their order.
class SortTokens final : public Kernel {
 public:
  SortTokens(const Value& hidden, std::int64_t ignored)
      : tokens_(hidden.sizes[0]),
        row_bytes_(hidden.sizes[1] * element_bytes(hidden.dtype)),
        ignored_(ignored) {}

  std::string name() const override { return "sort_tokens"; }

  void run(std::span<const void* const> arguments, std::span<void* const> results) override {
    const auto* const hidden = static_cast<const std::byte*>(arguments[0]);
    const auto* const targets = static_cast<const std::int64_t*>(arguments[1]);
    auto* const sorted = static_cast<std::byte*>(results[0]);
    std::int64_t front = 0, back = tokens_;
    for (std::int64_t token = 0; token < tokens_; ++token) {
      const bool counts = targets[token] != ignored_;
      const std::int64_t place = counts ? front++ : --back;
      if (counts) std::copy_n(hidden + token * row_bytes_, row_bytes_, sorted + place * row_bytes_);
      static_cast<std::int64_t*>(results[1])[place] = targets[token];
      static_cast<std::int64_t*>(results[2])[token] = place;
    }
    std::fill(sorted + front * row_bytes_, sorted + tokens_ * row_bytes_, std::byte{});
  }

 private:
  std::int64_t tokens_, row_bytes_, ignored_;
};

}  // namespace teson::graph
